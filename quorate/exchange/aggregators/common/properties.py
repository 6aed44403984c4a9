"""What follows from an aggregator's declarations."""

from __future__ import annotations

from quorate.core.messages import Visibility
from quorate.exchange.aggregators import Aggregator, required_visibility


def is_mean(aggregator: Aggregator) -> bool:
    """Return whether an aggregator declares that it needs only the weighted sum, which an all-reduce computes."""
    return required_visibility(aggregator) == Visibility.AGGREGATE_ONLY

"""Which queries a client answers, by the facts that it reports."""

from __future__ import annotations

from collections.abc import Mapping

from quorate.federated.participants import CONNECTIONS
from quorate.federated.statistics import STATISTICS

WITH_SCREENING = 2.0
"""The least value of the fact `STATISTICS` since version 0.5. Clients of 0.4 report 1, and those of 0.3 nothing."""
WITH_VIEWS = 4.0
"""The value since version 0.6, whose screening and curves have other messages than those of 0.5."""
COUNTS_ROWS = "counts rows"
"""The fact by which a site with rules says that it does not know which rows belong to one person."""


def read_version(facts: Mapping[str, float]) -> float:
    """Return a client's value of `STATISTICS`; 0 if it answers no query. A simulated client reports no facts."""
    return facts.get(STATISTICS, 0.0 if CONNECTIONS in facts else WITH_VIEWS)

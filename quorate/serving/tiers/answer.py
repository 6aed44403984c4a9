"""The result of a prediction, on whichever tier it was computed."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from torch import Tensor


class Answer(NamedTuple):
    """A model's output (n, ...), and for each sample the tier that computed it."""

    output: Tensor
    places: tuple[str, ...]


def format_places(places: Sequence[str]) -> str:
    """Return the distinct names of the tiers that computed some samples, sorted and joined by " + "."""
    return " + ".join(sorted(set(places)))

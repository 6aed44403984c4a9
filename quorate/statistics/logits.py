"""Finite logits, which an evaluation and its view of a site's rows share."""

from __future__ import annotations

from scipy import special

from quorate.tasks.records import Floats

MAX_LOGIT = 36.0
"""The logit of probabilities that float64 can't tell from 1; the same limit holds near 0."""


def compute_logits(predicted: Floats) -> Floats:
    """Return the finite logits of probabilities."""
    logits: Floats = special.logit(predicted).clip(-MAX_LOGIT, MAX_LOGIT)
    return logits

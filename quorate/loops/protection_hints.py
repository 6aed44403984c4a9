"""Hints for unknown settings that ask for a protection; the nearest name of another setting would give none."""

from __future__ import annotations

import re

_HINTS = {
    "secur|secagg|mask|encrypt|members|min_clients|holders": "`secure_aggregation=True` with `federation=` hides each"
    " worker's updates",
    "priva|epsilon|noise_mult|clip_norm|^dp(_|$)": "for differential privacy, parties with `federation=` and"
    " `samples=` pass `privacy=quorate.DifferentialPrivacy(epsilon=3, delta=1e-5)`; other workers pass Opacus's"
    " optimizer, with `federation=`",
    "audit|proof|spot_check": "`audits`, `auditor` and `audited` with `federation=` check the workers' steps",
}


def suggest_protection(name: str) -> str | None:
    """Return how to get what the name of a setting asks for; None if that is no protection."""
    return next((hint for pattern, hint in _HINTS.items() if re.search(pattern, name)), None)

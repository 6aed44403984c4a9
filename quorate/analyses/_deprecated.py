"""Deprecated functions, which Quorate itself does not use; see `core/old_names.txt`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from quorate.analyses.attack_scores import ACCURACY, Row


def value_of(cell: Mapping[str, Any] | None) -> float | None:
    """Return the accuracy of an attack matrix's cell; None if there is none, 0 if the run has ended in NaN."""
    return None if cell is None or cell.get("accuracy") is None else ACCURACY.value(cell)


def withstood(cell: Mapping[str, Any] | None) -> float | None:
    """Return a cell's accuracy, reduced if a backdoor has succeeded; None if it has no value."""
    return None if cell is None or value_of(cell) is None else ACCURACY.score(cell)


def worst(rows: Row, defence: str, free: str) -> tuple[str, float] | None:
    """Return the attack that harms a defence most, and the accuracy under it."""
    found = {attack: value_of(row.get(defence)) for attack, row in rows.items() if attack != free}
    known = {attack: value for attack, value in found.items() if value is not None}
    return min(known.items(), key=lambda each: each[1]) if known else None

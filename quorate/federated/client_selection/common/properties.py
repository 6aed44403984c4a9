"""Reads what a selection declares as attributes of its function."""

from __future__ import annotations


def selects_by(selection: object) -> str | None:
    """Return the private values by which clients are selected, "losses" or "samples"; None if there are none."""
    function = getattr(selection, "func", selection)
    return getattr(function, "selects_by", None)

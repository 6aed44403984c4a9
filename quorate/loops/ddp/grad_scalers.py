"""Detects whether a script scales its loss, which DDP does not tell communication hooks."""

from __future__ import annotations

from quorate.loops.script import search


def has_grad_scaler() -> bool:
    """Return whether this process has a `GradScaler` that is enabled."""
    return bool(search.find_scalers())

"""Detects whether a script scales its loss, which DDP does not tell communication hooks."""

from __future__ import annotations

import gc

from torch.amp.grad_scaler import GradScaler


def has_grad_scaler() -> bool:
    """Return whether this process has a `GradScaler` that is enabled; torch keeps no list of them."""
    return any(issubclass(type(each), GradScaler) and each.is_enabled() for each in gc.get_objects())

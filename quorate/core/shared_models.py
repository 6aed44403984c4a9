"""The models that this process trains together with other workers at present."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from torch import nn

_MODELS: list[nn.Module] = []


@contextmanager
def mark_shared(model: nn.Module) -> Iterator[None]:
    """Note that other workers' steps change a model within this context."""
    _MODELS.append(model)
    try:
        yield
    finally:
        _MODELS.remove(model)


def is_shared(model: nn.Module) -> bool:
    """Return whether other workers' steps change any parameter of a model."""
    return any(not set(each.parameters()).isdisjoint(model.parameters()) for each in _MODELS)

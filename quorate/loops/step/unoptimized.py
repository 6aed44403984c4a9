"""Refuses a script that trains parameters without the loop's optimizers, since each worker would train its own."""

from __future__ import annotations

from collections.abc import Sequence
from math import ceil
from weakref import WeakKeyDictionary

from torch import nn
from torch.optim import Optimizer

from quorate.core.errors import QuorateError
from quorate.loops.script.checksums import compute_checksums
from quorate.loops.script.sharding import get_local
from quorate.training.miniature import list_parameters

_MOST_UPDATES_BETWEEN = 64  # two comparisons
_UPDATES: WeakKeyDictionary[Optimizer, int] = WeakKeyDictionary()
"""The updates of each optimizer's loops; several loops may train parts of one model."""


class UnoptimizedParameters:
    """The parameters that have a gradient, but no optimizer of any loop.

    They do no harm while they keep their values, as in a script that trains only a head, and freezes nothing.
    """

    def __init__(self, model: nn.Module, optimizers: Sequence[Optimizer]) -> None:
        self._model = model
        self._optimizers = optimizers
        self._earlier_updates = WeakKeyDictionary(_UPDATES)
        self._updates = 0
        self._due = 1
        self._checksums: dict[str, int] = {}
        self._changed: set[str] = set()

    def note_update(self) -> None:
        """Compare the values at growing intervals, and raise if one changes in two in a row; a load changes it once."""
        for optimizer in self._optimizers:
            _UPDATES[optimizer] = _UPDATES.get(optimizer, 0) + 1
        self._updates += 1
        if self._updates < self._due:
            return
        self._due += min(ceil(self._updates / 2), _MOST_UPDATES_BETWEEN)
        checksums = self._compute_checksums()
        changed = {name for name, each in checksums.items() if self._checksums.get(name, each) != each}
        if trained := changed & self._changed:
            raise QuorateError(
                f"the script trains `{min(trained)}`, but no optimizer of the loop has that parameter, so each worker"
                " would train its own",
                "pass a list of all optimizers; if the layer is meant to be personal, pass only the shared part as"
                " `model`; if it only follows other weights, call its `requires_grad_(False)`",
            )
        self._checksums = checksums
        self._changed = changed

    @property
    def names(self) -> list[str]:
        """Those that the last comparison has found."""
        return list(self._checksums)

    def _compute_checksums(self) -> dict[str, int]:
        in_use = [each for each, updates in _UPDATES.items() if updates != self._earlier_updates.get(each)]
        held = {id(each) for optimizer in in_use for each in list_parameters(optimizer)}
        found = {}
        for name, each in self._model.named_parameters():
            if id(each) not in held and each.requires_grad and each.grad is not None:
                found[name] = get_local(each)
        return dict(zip(found, compute_checksums(list(found.values())), strict=True))

"""Finds out whether an optimizer's step communicates, as distributed forms of Muon do, by steps of a miniature."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any

from torch.optim import Optimizer

from quorate.core.torch_internals import EagerDispatchMode, list_operator_ranks
from quorate.training.twins import Twin, try_miniatures

_STEPS = 3
_RATE = 1e-4


class _StopCollectives(EagerDispatchMode):
    """Raises in place of a call that would leave some ranks. Unlike a group's counter, it sees no other thread."""

    def __init__(self, ranks: Collection[int]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._ranks = set(ranks)
        self.has_stopped = False

    def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if not self._ranks.issuperset(list_operator_ranks(function, args)):
            self.has_stopped = True
            raise RuntimeError("a trial of an optimizer may not communicate")
        return function(*args, **(kwargs or {}))


def communicates(optimizer: Optimizer, own_ranks: Collection[int]) -> bool:
    """Return whether an optimizer's first steps communicate with other workers. The trial sends them nothing.

    Args:
        own_ranks: The processes of this worker, such as those of a sharded model.
    """
    if type(optimizer).__module__.startswith("torch.optim."):  # these need no trial, which takes time
        return False
    mode = _StopCollectives(own_ranks)

    def take_steps(make: Callable[[], Optimizer]) -> None:
        twin = Twin(make, _RATE)
        with mode:
            for _ in range(_STEPS):
                twin.step()

    try_miniatures(optimizer, take_steps, needs_all=False)
    return mode.has_stopped

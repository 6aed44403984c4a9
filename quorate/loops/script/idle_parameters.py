"""Refuses a script that sets parameters of an optimizer itself which get no gradient, as those of a moving average.

A stream would take these changes for progress, and shorten them. A frozen parameter is followed correctly.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from torch import Tensor

from quorate.core.errors import QuorateError
from quorate.loops.script.checksums import compute_checksums
from quorate.loops.script.sharding import get_local

_FIRST_CHECK = 8  # steps, by which "auto" has chosen whether the workers' models differ at all


class IdleParameters:
    """The parameters of one optimizer that have had no gradient so far.

    Args:
        get_trained: Returns the optimizer's parameters by name.
    """

    def __init__(self, get_trained: Callable[[], Mapping[str, Tensor]]) -> None:
        self._get_trained = get_trained
        self._idle: dict[str, Tensor] | None = None
        self._steps = 0
        self._due = _FIRST_CHECK
        self._checksums: dict[str, int] = {}
        self._changed: set[str] = set()  # after the last step

    def note_gradients(self) -> None:
        """Forget the parameters that have a gradient."""
        before = self._get_trained() if self._idle is None else self._idle
        self._idle = {name: each for name, each in before.items() if each.grad is None and each.requires_grad}

    def remember(self) -> None:
        """Note the values at the end of a step, at doubling intervals, and again after any change."""
        self._steps += 1
        if self._idle and (self._steps >= self._due or self._changed):
            self._due = 2 * self._steps
            self._checksums = self._compute_checksums()

    def require_unchanged(self) -> None:
        """Raise if a value has changed after two steps in a row; a load or an average changes it once."""
        before, self._checksums = self._checksums, {}
        if not before:
            return
        changed = {name for name, each in self._compute_checksums().items() if before.get(name, each) != each}
        if followers := changed & self._changed:
            raise QuorateError(
                f"the optimizer has `{min(followers)}`, which gets no gradient, but the script changes it in every"
                " step. The workers would take that for progress",
                "if it follows other weights, as a moving average does, call `requires_grad_(False)` on its module",
            )
        self._changed = changed

    def _compute_checksums(self) -> dict[str, int]:
        idle = self._idle or {}
        return dict(zip(idle, compute_checksums([get_local(each) for each in idle.values()]), strict=True))

"""Decides whether a slow process of a group may repeat a step that the others have finished, and not compute it."""

from __future__ import annotations

from collections.abc import Callable

from quorate.loops.step.transport import InStep

_COLLECTIVE = "the script makes a collective call in each step; reduce its logged values under `if step % 50 == 0:`"
_STEPS = 2  # in a row; a call that is rarer holds the others back only now and then


class SittingOut:
    """Watches a script's iterations, from one step to the next."""

    def __init__(self, passes: InStep, log: Callable[[str], None]) -> None:
        self._passes = passes
        self._log = log
        self._calls: int | None = None
        self._waiting_steps = 0  # the last ones, each of which has had a collective call
        self._may_sit_out = False
        self.has_collectives = False
        """Whether each of the script's steps waits for the other processes."""

    def is_due(self, is_possible: bool) -> bool:
        """Return whether to repeat the next step; if not, it is watched."""
        self._calls = None
        if is_possible and self._may_sit_out and self._passes.is_behind():
            return True
        self._calls = self._passes.count_collectives() if is_possible else None
        return False

    def sit_out(self) -> None:
        """Pass that step."""
        self._passes.sit_out()

    def end_step(self, steps: int) -> None:
        """Note that an iteration, or an accumulation, has made some steps."""
        calls = self._passes.count_collectives()
        if self._calls is None or calls is None or self.has_collectives:
            return
        self._waiting_steps = self._waiting_steps + 1 if calls != self._calls else 0
        obstacle = "an iteration makes several steps" if steps > 1 else ""
        if self._waiting_steps == _STEPS:  # the wait hides in the steps, so no worker seems slow
            self.has_collectives = True
            obstacle = _COLLECTIVE
            self._log(f"all workers wait for the slowest one, since {obstacle}")
        if obstacle or not self._waiting_steps:
            self._may_sit_out = not obstacle
            self._passes.note_obstacle(obstacle)

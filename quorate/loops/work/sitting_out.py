"""Decides whether a slow process of a group may leave out an iteration that the others have finished.

All processes must make the same collective calls. So that needs a loop whose conditions are known, and whose ordinary
iterations, which meet none of them, make no such call.
"""

from __future__ import annotations

from collections.abc import Callable

from quorate.loops.source.hidden_collectives import CallWatch
from quorate.loops.step.transport import InStep
from quorate.loops.work.stops import LoopSource
from quorate.training.script import NOT_YET_KNOWN

_COLLECTIVE = "the script makes a collective call in each step; reduce its logged values under `if step % 50 == 0:`"
_FRAMEWORK_COLLECTIVE = (
    "each step has a collective call. Frameworks such as Trainer and Lightning make these calls themselves, so your"
    " script need not contain one; with `federation=`, nobody waits"
)
_HIDDEN = "may make a collective call in some; make that call in the loop, under `if step % 50 == 0:`"


class SittingOut:
    """Watches a script's iterations, from one step to the next."""

    def __init__(self, passes: InStep, log: Callable[[str], None]) -> None:
        self._passes = passes
        self._log = log
        self._seen = NOT_YET_KNOWN
        self._obstacle = NOT_YET_KNOWN
        self._calls: int | None = None
        self.watch = CallWatch()

    @property
    def has_collectives(self) -> bool:
        """Whether the script's ordinary iterations wait for the other processes."""
        return self._seen == _COLLECTIVE

    def is_due(self, is_ordinary: bool) -> bool:
        """Return whether to leave out the next iterations; if not, they are watched."""
        if is_ordinary and not self._obstacle and self._passes.is_behind():
            return True
        self._calls = self._passes.count_collectives() if is_ordinary else None
        if self._calls is not None and self._seen == NOT_YET_KNOWN:
            self.watch.start()
        return False

    def sit_out(self) -> None:
        """Pass their step."""
        self._calls = None
        self._passes.sit_out()

    def end_step(self, source: LoopSource, steps: int, observed: str = "") -> None:
        """Note that an iteration, or an accumulation, has made some steps; `observed` is an obstacle in its body."""
        calls = self._passes.count_collectives()
        if self._calls is not None and calls is not None and self._seen != _COLLECTIVE:
            if self._seen == NOT_YET_KNOWN:
                suspect = self.watch.find_suspect()
                self._seen = suspect and f"`{suspect}` runs in each step, and {_HIDDEN}"
            if calls != self._calls:  # the wait hides in the steps, so no worker seems slow
                self._seen = _COLLECTIVE
                cause = _COLLECTIVE if source.is_read else _FRAMEWORK_COLLECTIVE
                self._log(f"all workers wait for the slowest one, since {cause}")
        # The body's verdict comes just after the first plan. That plan expects no obstacle, since a second one would
        # cost a measurement of all links. Only this process waits for the verdict, before it leaves out an iteration.
        found = "" if observed == NOT_YET_KNOWN else observed
        expected = _find_obstacle(source, steps) or found or self._seen
        self._passes.note_obstacle(expected)
        self._obstacle = expected or observed


def _find_obstacle(source: LoopSource, steps: int) -> str:
    if not source.is_read:
        return "the loop is a framework's, or its source is unknown; with `federation=`, nobody waits"
    if steps > 1:
        return "an iteration makes several steps"
    for line in filter(None, (*source.unknown, source.limit)):
        return f"{line} needs every iteration"
    return ""

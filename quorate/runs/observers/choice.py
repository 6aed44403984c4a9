"""Records in `run.json`, and prints, the training strategy that a program has chosen, whenever it changes.

If the program has a clock, its last reading is recorded, too.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from quorate.core.trees import Tree, branch
from quorate.engines import Recorder
from quorate.programs.auto_choice.simulated_script import CLOCK
from quorate.programs.auto_choice.ways import CHOICE, Way
from quorate.runs import run_folder


class _Observer:
    """Wraps a run's recorder, and watches rank 0's commits for a change of strategy."""

    def __init__(self, recorder: Recorder, where: Path) -> None:
        """Wrap a recorder to record changes of the training strategy in the run folder `where`."""
        self._recorder, self._where = recorder, where
        self._last: Way | None = None
        self._entries: list[dict[str, Any]] = []
        self._work = ""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._recorder, name)

    def commit(
        self,
        rank: int,
        step: int,
        now: float,
        loss: float,
        shared: Tree,
        own: Tree,
        metrics: Mapping[str, float] | None = None,
    ) -> None:
        """Record a change of training strategy found in rank 0's state, then forward the commit."""
        if rank == 0:
            way = Way.from_state(branch(shared, CHOICE))
            if self._last is None or way.should_report_after(self._last):
                self._record_strategy(step, way)
            self._last = way
            if metrics and CLOCK in metrics:
                self._work = f"{step} steps did the work of {metrics[CLOCK]:.0f} steps of one machine"
        self._recorder.commit(rank, step, now, loss, shared, own, metrics)

    def record_clock(self) -> None:
        """Add to the last strategy for how many steps of one machine all steps so far have counted."""
        if self._work:
            self._entries[-1]["work"] = self._work
            run_folder.update(self._where, {CHOICE: self._entries})

    def _record_strategy(self, step: int, way: Way) -> None:
        """Append a new strategy to `run.json` and print it, unless a resumed run merely continues its last strategy."""
        facts = run_folder.read(self._where)
        before = [each for each in facts[CHOICE] if each["step"] < step]
        self._entries = before
        entry = {"step": step, "way": str(way), "speedup": way.gain or None}
        if before and self._last is None and _without_forecast(before[-1]["way"]) == _without_forecast(str(way)):
            return  # a resumed run goes on as it was
        self._entries = [*before, entry]
        run_folder.update(self._where, {CHOICE: self._entries})
        if not facts.get(run_folder.WITHOUT_REPORT):  # a rehearsal is shorter than the run, and chooses otherwise
            print(f"step {step}: {way}", file=sys.stderr, flush=True)


def _without_forecast(way: str) -> str:
    """Return a strategy's description without the forecast that follows the first colon or semicolon."""
    return re.split("[:;]", way)[0]


@contextmanager
def observing(recorder: Recorder, where: Path, ranks: Sequence[int], size: int) -> Iterator[Recorder]:
    """Yield a recorder that also records the strategies that the program chooses; see `quorate.runs.observers`."""
    observer = _Observer(recorder, where)
    yield observer if 0 in ranks else recorder
    observer.record_clock()

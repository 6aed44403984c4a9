"""Notices that a run has ended since another worker's epochs are shorter, as when each has its own data.

Without `steps`, a run ends with the first loop. A loop that goes on is usually one of a slow worker, or has no end of
its own, and its further steps must change nothing. But if its loader is longer than that of the worker that has ended,
it has only had a part of its epochs, and the run's model may be far from trained. The script is then told so. It keeps
the run's model, as all workers do, and may run to its end.
"""

from __future__ import annotations

from quorate.loops.script import search
from quorate.loops.script.script_objects import find_length

_MARGIN = 1.05  # times the run's steps, up to which a loop is not worth a warning
_FURTHER_STEPS = 2


class LongerLoop:
    """Counts the script's passes over the loader from which it has taken its first batch."""

    def __init__(self) -> None:
        self._length = 0

    def find_loader(self) -> None:
        """Look for that loader, during the first step."""
        self._length = max((find_length(each) or 0 for each in search.find_loaders()), default=0)

    def count_passes(self, made: int) -> float:
        """Return a number that is proportional to the passes in some steps; 0 if it is unknown."""
        return made / self._length if self._length else 0.0

    def compare(self, passes: float, run_steps: int) -> int:
        """Return the steps of this loop if it has more than the run, given `count_passes` of the one that has ended."""
        steps = round(passes * self._length)
        return steps if steps > _MARGIN * run_steps + _FURTHER_STEPS else 0


def describe_idle_steps(run_steps: int, steps: int) -> str:
    """Return the warning for a worker whose loop has more steps than the run."""
    return (
        f"the run has ended after {run_steps} steps, with the loop of a worker whose loader is shorter. The rest of"
        f" this worker's about {steps} steps change nothing, so the model may be far from trained. Give"
        " `samples=len(dataset)` to `quorate.distributed` at all parties, and iterate over"
        " `quorate.split_work(loader)`; an epoch is then one over all parties' data"
    )

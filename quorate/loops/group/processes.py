"""The processes of a group, which all wait for each other."""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from typing import Any

from quorate.core.warning_kinds import WarningText
from quorate.loops.group.loop_state import warn
from quorate.loops.group.optimizer_loop import OptimizerLoop
from quorate.loops.group.replicated_model import ReplicatedModel
from quorate.loops.step.watched import WatchedScript


class GroupProcesses:
    """See `Processes`."""

    def __init__(self, script: WatchedScript, model: ReplicatedModel, loops: Sequence[OptimizerLoop]) -> None:
        self._script = script
        self._model = model
        self._loops = loops
        self._began = time.monotonic()
        self.workers: int = model.replicas.node.size
        self.shards: int = model.everyone.node.size // self.workers

    def count_from(self, began: float) -> None:
        """Let `now` count from an earlier `time.monotonic()`, so that a speed-up includes the time to connect."""
        self._began = began

    def gather(self, value: Any) -> list[Any]:
        """Return a JSON value of each rank."""
        return self._model.everyone.gather_json(value)

    def gather_replicas(self, value: Any) -> list[Any]:
        """Return a JSON value of each rank that has the same shard."""
        return self._model.replicas.gather_json(value)

    def count_collectives(self) -> int:
        """Return 0 if a backend does not count them."""
        return self._loops[0].training.collectives.count() or 0

    def get_step(self) -> int:
        """Return the steps of the optimizer that has made the most, with those before a checkpoint."""
        return self._script.clock.outlook.earlier_steps + max(each.steps for each in self._loops)

    def now(self) -> float:
        """Return the seconds since the loop has begun."""
        return time.monotonic() - self._began

    def read_own_seconds(self) -> float:
        """Return the time outside the programs."""
        spent = sum(each.training.program_seconds for each in self._loops)  # first, since this waits for a GPU
        return self.now() - spent

    def log(self, text: str) -> None:
        """Print a line on rank 0."""
        if self._model.everyone.node.rank == 0:
            print(text, file=sys.stderr, flush=True)

    def warn(self, text: WarningText) -> None:
        """Warn on rank 0."""
        warn(self._model.everyone, text)

"""What `auto` knows of the rounds between GPUs: an estimate at first, and then what it has measured.

A GPU's step is so short that the host's work on a round can decide how long that takes, and hosts differ widely.
"""

from __future__ import annotations

from quorate.core.node import Node
from quorate.programs.auto_choice.timings import _gather_rows, gather_scalar
from quorate.programs.auto_choice.ways import Way
from quorate.programs.local_steps.gpu_costs import GpuSeconds, estimate_gpu_seconds
from quorate.programs.local_steps.planner import (
    Link,
)
from quorate.training.training import Training

_NOTICEABLE = 0.03  # of a step, from which on waiting is no noise
_MEMORY = 0.9  # of the measured delay, after a check without waiting


class GpuRounds:
    """All workers have the same `seconds`, since they must choose alike."""

    def __init__(self, node: Node, training: Training, seconds: GpuSeconds) -> None:
        self._node = node
        self._training = training
        self._script = training.script
        self.seconds = seconds
        self._start = (0, 0.0)
        self._lost = 0.0

    def start_timing(self, done: int) -> None:
        """Note that a check has ended."""
        if self._script is not None:
            self._start = (done, self._script.program_seconds)

    async def stop_timing(self, done: int) -> None:
        """Find the time that the steps since then have lost; the worker for which the others wait loses least."""
        if self._script is not None:
            first, before = self._start
            lost = (self._script.program_seconds - before) / max(1, done - first)
            self._lost = min(await gather_scalar(self._node, self._training, lost))

    def learn_delay(self, way: Way, forecast: Link, computing: float) -> None:
        """Raise the delay of rounds until it explains the timed steps of a stream, which has this `forecast`."""
        waiting = self._lost - forecast.coding / way.period
        delay = _MEMORY * self.seconds.delay
        if waiting > _NOTICEABLE * computing:
            measured = (computing + waiting) * way.period
            unexplained = measured - forecast.transfer - forecast.latency * way.rounds.fragments
            delay = max(0.0, self.seconds.delay + unexplained / self._training.layout.numel)
        self.seconds = self.seconds._replace(delay=delay)


async def find_gpu_rounds(node: Node, training: Training, offload: bool) -> GpuRounds | None:
    """Begin with the costs of the worker that has the highest; None unless all workers have GPUs."""
    if not getattr(node, "between_gpus", False):
        return None
    own = estimate_gpu_seconds(training.initial().device, offload)
    highest = map(max, zip(*await _gather_rows(node, training, own), strict=True))
    return GpuRounds(node, training, GpuSeconds(*highest))

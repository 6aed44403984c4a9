"""Follows a worker of a rehearsal, and computes the time that each of its steps would take on the real machines."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import NamedTuple

import torch.distributed as dist
from torch import Tensor

from quorate.core.node import MAX_FULL_MESH
from quorate.loops.group.training_loop import DistributedLoop
from quorate.loops.rehearsal.link import Link, Traffic
from quorate.loops.rehearsal.losses import StepLosses
from quorate.loops.rehearsal.plain import PlainRun
from quorate.loops.script.backward import watch_backward
from quorate.loops.script.wrappers import _count_optimizer_steps
from quorate.loops.work.work import Work
from quorate.programs.auto_choice.on_time import _BACKWARD, forecast_exchange, measure_buckets
from quorate.programs.auto_choice.rehearsed import Given
from quorate.programs.auto_choice.script_links import forecast_measuring


class WorkerRun(NamedTuple):
    """A worker's loop, with the seconds that it would take on the real machines.

    Args:
        step_seconds: Those of each step.
        other_seconds: Those of the start and the end, without `PlainRun.other_seconds`.
        loaded_steps: As in a `PlainRun`.
        is_alone: Whether it has made its last steps alone, since dividing them would gain nothing.
    """

    step_seconds: list[float]
    other_seconds: float
    loaded_steps: int
    loss: float
    is_alone: bool = False


class _Step(NamedTuple):
    """A step as it was at its first backward pass.

    Args:
        sent: All traffic before it.
        share: That of one machine's batch which this worker computes.
        stream_seconds: The forecast of its time if the workers stream; otherwise None.
    """

    sent: Traffic
    share: float
    bits: int
    stream_seconds: float | None


class WorkerRecorder:
    """Is created before the processes connect.

    Args:
        measures_link: Whether the program is "auto".
    """

    def __init__(self, link: Link, plain: PlainRun, measures_link: bool) -> None:
        self._link = link
        self._plain = plain
        self.given = Given(link.timings, plain.step_seconds, plain.fixed_share)
        self._losses = StepLosses()
        self._steps: list[_Step] = []
        self._loaded_steps = 0
        self._made = -1  # the clock's steps at the last backward pass
        self._passes: list[int] = []  # the backward passes of each step
        self._began = time.thread_time()
        self._start_seconds = 0.0 if dist.is_initialized() else link.forecast_joining()
        if measures_link:
            self._start_seconds += forecast_measuring(link.machines, link.round_trip, link.per_byte)

    @contextmanager
    def watch(self, work: Work) -> Iterator[None]:
        """Record the steps of a loop that has been opened."""
        assert isinstance(work.loop, DistributedLoop)
        self._work = work
        self._node = work.loop._node
        self._loops = work.loop._loops
        self._largest = max(self._loops, key=lambda each: each.layout.numel)
        # The times of these processes would mislead.
        work.script.clock.outlook.was_timed = True
        for each in self._loops:
            each.training.is_reporting = False
        with watch_backward(self._follow_backward), self._losses.watch_scalers():
            yield

    def _read_traffic(self) -> Traffic:
        node = self._node
        return Traffic(int(node.trace.sent_bytes[node.rank]), int(node.trace.sent_messages[node.rank]))

    @contextmanager
    def _follow_backward(self, losses: Sequence[Tensor], keeps_graph: bool) -> Iterator[None]:
        passes = self._work.passes
        if passes is not None:
            passes.report.may_gain = False
        if not self._steps:  # a processor's time does not depend on the other processes
            self._start_seconds += max(0.0, time.thread_time() - self._began - self._plain.start_seconds)
            self._loaded_steps = _count_optimizer_steps(self._loops[0].optimizer)
        made = self._work.script.clock.made
        if made > self._made:
            self._made = made
            self._begin_step(1.0 if passes is None else passes.divider.share)
        self._passes[-1] += 1
        self._losses.add(len(self._steps) - 1, losses, 1.0 if passes is None else passes.divider.part.factor)
        yield

    def _begin_step(self, share: float) -> None:
        training = self._largest.training
        stream_seconds = self.given.forecasts.get(id(training), 0.0) if training.stream.is_on else None
        bits = 0 if training.data.division.is_alone else training.data.bits
        self._steps.append(_Step(self._read_traffic(), share, bits, stream_seconds))
        self._passes.append(0)

    def finish(self) -> WorkerRun:
        """Return the run that has just ended; its last step includes the traffic of the end."""
        steps = self._steps
        if not steps:
            return WorkerRun([], 0.0, 0, self._losses.average_last(0))
        ends = [*(each.sent for each in steps[1:]), self._read_traffic()]
        seconds = []
        backlog = 0.0  # the time that the link still needs for a stream's messages
        for step, passes, end in zip(steps, self._passes, ends, strict=True):
            traffic = end.since(step.sent)
            fixed = self._plain.fixed_share
            computing = self._plain.step_seconds * (fixed + (1 - fixed) * step.share)
            if step.stream_seconds is not None:
                seconds.append(max(computing, step.stream_seconds))
                backlog = max(0.0, backlog - seconds[-1]) + traffic.size * self._link.per_byte
            elif step.bits:
                backward = _BACKWARD * self._plain.step_seconds * (1 - fixed) * step.share / passes
                seconds.append(computing + self._forecast_coded(step.bits, traffic, backward))
            else:
                seconds.append(computing + self._link.forecast_traffic(traffic))
        start = self._start_seconds + self._link.forecast_traffic(steps[0].sent)
        has_updated = self._work.script.clock.made > self._made  # a short last group may have got no update
        made = len(steps) - (not has_updated)
        other_seconds = start + backlog + sum(seconds[made:])
        loss = self._losses.average_last(made)
        return WorkerRun(seconds[:made], other_seconds, self._loaded_steps, loss, self._work.script.division.is_alone)

    def _forecast_coded(self, bits: int, traffic: Traffic, backward: float) -> float:
        """Return the time of coded gradients, by their real length, which differs at first and with sparse rows."""
        link = self._link
        layout = self._largest.layout
        like = self._largest.training.initial()
        shapes = tuple(shape for _, shape, _ in layout.parameters.places)
        usual_bytes = sum(length for _, length in measure_buckets(shapes, like.dtype, bits))
        hops = 2 * (link.machines - 1)
        length = max(1, traffic.size) * link.machines / hops
        timings = link.timings
        timings = replace(timings, rate=timings.rate * usual_bytes / length)
        seconds = forecast_exchange(layout, like, bits, timings, backward if link.machines <= MAX_FULL_MESH else 0.0)
        return seconds + link.forecast_traffic(Traffic(0, max(0, traffic.messages - hops)))

"""Runs a workload on Quorate's simulator, as a script with `split_work` and `auto`, or in a plain loop."""

from __future__ import annotations

import inspect
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from benchmarks.support.ordinary_script import Loss
from benchmarks.support.ordinary_workloads import Workload
from quorate.core.cluster import Cluster
from quorate.core.errors import QuorateError
from quorate.core.prng import Rand
from quorate.core.trees import branch
from quorate.engines import NullRecorder
from quorate.engines.simulator.simulator import Simulator
from quorate.exchange.encoding import cpu_kernels
from quorate.exchange.exchange import Exchange
from quorate.programs.auto import auto
from quorate.programs.auto_choice.ways import CHOICE, Way
from quorate.programs.local_steps.roster import Machine
from quorate.tasks import Data, Task
from quorate.tasks.partitions.iid import iid
from quorate.training.optimizer import Optimizer
from quorate.training.own_optimizer import OwnOptimizer
from quorate.training.training import Training

ROUND_TRIP = 0.02
"""In seconds."""


class Outcome(NamedTuple):
    """A run.

    Args:
        seconds: Its time on the simulator.
        plan: The last strategy of `auto`.
        clocks: The time and the clock after each step.
    """

    metric: float
    steps: int
    seconds: float = 0.0
    plan: str = ""
    clocks: Sequence[tuple[float, int]] = ()


def count_steps(kind: type[Workload], share: float = 1.0) -> int:
    """Return the steps of one machine."""
    return kind.epochs * math.ceil(kind.rows // kind.batch * share)


def _evaluate(work: Workload) -> float:
    work.model.eval()
    with torch.no_grad():
        return float(work.metric().nan_to_num(math.inf))


def train_alone(kind: type[Workload], seed: int, share: float = 1.0) -> Outcome:
    """Train in a plain loop, for a share of the steps."""
    torch.manual_seed(seed)
    work = kind()
    steps = count_steps(kind, share)
    schedule = work.make_schedule(work.optimizer, steps)
    generator = torch.Generator().manual_seed(seed)
    batches: list[Tensor] = []
    for _ in range(steps):
        if not batches:
            order = torch.randperm(work.rows, generator=generator)
            batches = list(order.split(work.batch)[: work.rows // work.batch])
        work.optimizer.zero_grad()
        work.loss(batches.pop(0)).backward()
        if work.clip:
            nn.utils.clip_grad_norm_(work.model.parameters(), work.clip)
        work.optimizer.step()
        schedule.step()
    return Outcome(_evaluate(work), steps)


class _FirstRank(NullRecorder):
    """Keeps the clocks and the last strategy of rank 0."""

    def __init__(self) -> None:
        self.clocks: list[tuple[float, int]] = []
        self.shared = {}

    def commit(self, rank: int, step: int, now: float, loss: float, shared: Any, own: Any, metrics: Any = None) -> None:
        if rank == 0:
            self.clocks.append((round(now, 3), metrics["clock"]))
            self.shared = shared


def _make_optimizer(work: Workload, steps: int) -> Optimizer:
    """Return the workload's optimizer and schedule, as a recipe's own function."""
    kind = type(work.optimizer)
    accepted = inspect.signature(kind).parameters
    settings = {name: each for name, each in work.optimizer.defaults.items() if name in accepted}

    def make(parameters: list[nn.Parameter]) -> Any:
        optimizer = kind(parameters, **settings)
        return optimizer, work.make_schedule(optimizer, steps)

    return OwnOptimizer(kind.__name__, clip_norm=work.clip, make=make)


def _make_cluster(work: Workload, machines: Sequence[Machine], bits: float, encoding: float | None) -> Cluster:
    """Return machines whose links carry `bits` for each parameter during a step of the first one."""
    rate = bits / 8 * sum(each.numel() for each in work.model.parameters()) / machines[0].step_seconds
    nodes = []
    for rank, each in enumerate(machines):
        links = {"uplink": rate / each.slowdown, "downlink": rate / each.slowdown}
        nodes.append({"ranks": [rank], "seconds_per_sample": each.step_seconds / work.batch, **links})
    return Cluster(uplink=rate, downlink=rate, latency=ROUND_TRIP / 4, node=nodes, transport="gloo", encoding=encoding)


def _make_training(work: Workload, workers: int, seed: int) -> Training:
    """Return a training whose samples are the numbers of the workload's rows."""
    rows = torch.arange(work.rows)
    task = Task(lambda: Loss(work), lambda loss, _: loss, Data(rows, rows), Data(rows[:2], rows[:2]))
    return Training(task, iid, workers, Rand(seed))


def simulate(
    kind: type[Workload],
    machines: Sequence[Machine],
    bits: float,
    seed: int,
    share: float = 1.0,
    encoding: float | None = None,
) -> Outcome:
    """Train a workload, or a share of its steps, on several machines; `encoding` is that of a `Cluster`."""
    cpu_kernels.load()  # which give the same bits sooner
    torch.manual_seed(seed)
    work = kind()
    steps = count_steps(kind, share)
    training = _make_training(work, len(machines), seed)
    settings = {"optimizer": _make_optimizer(work, steps), "steps": steps, "batch": work.batch, "split_work": True}
    recorder = _FirstRank()
    simulator = Simulator(len(machines), _make_cluster(work, machines, bits, encoding), recorder=recorder)
    exchange = Exchange().laid_out(training.layout)
    try:
        parameters = simulator.run(lambda node: auto(node, training, node.timed(exchange), **settings))[0]
    except QuorateError as error:
        if "finite" not in str(error):
            raise
        return Outcome(math.inf, len(recorder.clocks), simulator.clock, "diverged")
    training.gradient.adopt(parameters)
    plan = str(Way.from_state(branch(recorder.shared, CHOICE)))
    return Outcome(_evaluate(work), len(recorder.clocks), simulator.clock, plan, recorder.clocks)

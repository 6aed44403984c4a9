"""Convergence rate of simulated gossip, compared with the theory of the spectral gap.

The real `gossip` program with 1,000 workers, learning rate 0, float64, every worker starting from a random vector of
its own. Measured is the asymptotic rate, the slope of log(distance to the mean) between two late steps, against its
prediction, log(1 - gap).

- torus (25 x 40), exponential and random 4-regular graph: from random vectors all the way, in the simulator.
- ring: its slowest wave takes 100,000 steps to stand alone, so these are done by plain matrix products, and the
  simulator goes on from there.
- complete: the exact mean after one step, in which 1,000 workers send 999,000 messages.
- one-peer exponential: the exact mean after 10 steps of 1,024 workers; of 1,000, the slope over whole periods.

`--quick` treats all graphs like the ring, and has 200 workers on the complete one. The figures don't depend on the
machine.

Reading: Workers repeatedly average with their neighbours; rows are the graphs that connect them. The larger the
spectral gap of a topology, the sooner all workers agree. The last column is the relative difference between the
measured rate of agreement and the rate that the gap predicts; it is caused by the remaining eigenvalues.
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Mapping
from functools import partial

import numpy as np
import torch
from torch import Tensor, nn

from benchmarks.support.figures import figure, run
from quorate.core.cluster import Cluster
from quorate.core.prng import Rand
from quorate.core.trees import Tree, leaf
from quorate.engines import NullRecorder
from quorate.engines.simulator.batching import Batching
from quorate.engines.simulator.simulator import Simulator
from quorate.exchange import topology_spectrum
from quorate.exchange.exchange import Exchange
from quorate.exchange.topologies import Topology
from quorate.exchange.topologies.complete import complete
from quorate.exchange.topologies.exponential import exponential
from quorate.exchange.topologies.one_peer_exponential import one_peer_exponential
from quorate.exchange.topologies.random_regular import random_regular
from quorate.exchange.topologies.ring import ring
from quorate.exchange.topologies.torus import torus
from quorate.programs.gossip import gossip
from quorate.tasks import Data, Task
from quorate.tasks.partitions.iid import iid
from quorate.training.optimizer import Optimizer
from quorate.training.training import Training

WIDTH = 8
FREE = Cluster(seconds_per_sample=0.0, uplink=float("inf"), downlink=float("inf"), latency=0.0)


class Apart(NullRecorder):
    """A recorder by which every rank starts from its own row of `start`; keeps the distance from the mean per step."""

    def __init__(self, start: Tensor) -> None:
        self.start, self.distances = start, [distance(start)]
        self._rows: dict[int, list[Tensor]] = {}

    def restore(self, rank: int, shared: Tree, own: Tree) -> tuple[int, Tree, Tree]:
        return 0, shared, {**own, "parameters": self.start[rank].clone()}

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
        rows = self._rows.setdefault(step, [])
        rows.append(leaf(own, "parameters"))
        if len(rows) == len(self.start):
            self.distances.append(distance(torch.stack(self._rows.pop(step))))


def distance(rows: Tensor) -> float:
    return float((rows - rows.mean(dim=0)).norm())


def gossiped(topology: Topology, start: Tensor, steps: int) -> list[float]:
    """Return the workers' distance from their mean before the first and after every step."""
    size = len(start)
    data = Data(torch.zeros(size, 1, dtype=torch.float64), torch.zeros(size, WIDTH, dtype=torch.float64))
    task = Task(lambda: nn.Linear(1, WIDTH, bias=False).double(), nn.functional.mse_loss, data, data)
    made, recorder = Training(task, iid, size, Rand(0)), Apart(start)
    program = partial(gossip, optimizer=Optimizer("sgd", {"lr": 0.0}), topology=topology, steps=steps, batch=1)
    simulator = Simulator(size, FREE, batching=Batching(exact=False), recorder=recorder)
    simulator.run(lambda node: program(node, made, Exchange()))
    return recorder.distances


def random_rows(size: int, topology: Topology, before: int = 0) -> Tensor:
    """Return random rows, mixed by plain matrix products for some steps and scaled up again."""
    rows = np.random.default_rng(0).standard_normal((size, WIDTH))
    if before:
        steps = topology_spectrum.matrices(topology, size)
        for step in range(before):
            rows = steps[step % len(steps)] @ rows
        rows -= rows.mean(axis=0)
        rows /= np.linalg.norm(rows)
    return torch.from_numpy(rows)


def slope(name: str, topology: Topology, before: int, first: int, last: int) -> None:
    """Measure the rate of 1,000 workers between two steps against log(1 - gap); within 5 % of it is the target.

    Args:
        before: steps done by plain matrix products, not counted in `first` and `last`.
    """
    distances = gossiped(topology, random_rows(1000, topology, before), last)
    rate = math.log(distances[last] / distances[first]) / (last - first)
    gap = topology_spectrum.spectral_gap(topology, 1000)
    sent = sum(peer != 0 for peer, _ in topology(0, 1000, 0))
    place = {"table": "1,000 workers", "row": name}
    figure(
        f"{name}: messages of a worker and step", sent, **place, column="messages per worker and step", text=str(sent)
    )
    figure(f"{name}: spectral gap", gap, **place, column="spectral gap")
    off, steps = 100 * abs(rate / math.log1p(-gap) - 1), [before + first, before + last]
    more = {
        "rate": rate,
        "predicted": math.log1p(-gap),
        "steps": steps,
        "text": f"{off:.2g} %",
        "column": "deviation from the predicted rate",
    }
    figure(f"{name}: relative deviation from the predicted rate", off, 5, at_least=False, **place, **more)


def exact(name: str, topology: Topology, size: int, steps: int) -> None:
    """Measure what is left of the distance when the gap says that nothing is."""
    distances = gossiped(topology, random_rows(size, topology), steps)
    left, before = distances[-1] / distances[0], distances[-2] / distances[0]
    name = f"{name}, {size} workers: distance left after {steps} steps"
    figure(name, left, 1e-13, at_least=False, one_step_before=before)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="see above")
    options = parser.parse_args()
    torch.set_num_threads(1)
    slope("ring", ring, 100_000, 0, 20)
    for name, topology, ahead, first, last in (
        ("exponential", exponential, 40, 20, 60),
        ("random 4-regular", random_regular, 150, 100, 200),
        ("one-peer exponential", one_peer_exponential, 40, 20, 60),
        ("torus", torus, 2_000, 250, 500),
    ):
        if options.quick:
            slope(name, topology, ahead, 0, 10)
        else:
            slope(name, topology, 0, first, last)
    exact("complete", complete, 200 if options.quick else 1000, 1)
    exact("one-peer exponential", one_peer_exponential, 1024, 10)


if __name__ == "__main__":
    run(main)

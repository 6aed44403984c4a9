"""Error of the simulator's predicted step time on real shaped networks.

For each network, number of ranks and program, both train the same model: 101,000 parameters whose gradient is a pause
of 10 ms, so that what is compared is the network and the engines, not this machine's cores. The figure is the error of
the predicted seconds per step against the median over the real steps, relative to the latter. Predictions are made with
the rates and delays that the network was asked for, `transport = "gloo"`, and the seconds that a gradient and an update
took each worker before it talked to anybody; nothing else is fitted to the run. `--quick` takes 100 Mbit/s and equal
links only.

Reading: Real processes train a model of 101,000 parameters on emulated links, and the simulator predicts their time per
step. A negative error means that the prediction is too short.

The simulator leaves out packet queues, and the CPU time of communication. The latter matters on fast links, which is
why the errors are largest at 1 Gbit/s. The second table summarises these cases and the same ones with two ranks.
Streaming programs are not among them.
"""

from __future__ import annotations

import argparse
import itertools
import json
import statistics
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from benchmarks.support import labs, network
from benchmarks.support.figures import figure, run, skip
from quorate.core.cluster import Cluster
from quorate.core.node import Node
from quorate.core.prng import Rand
from quorate.engines.processes.process_group import group
from quorate.engines.simulator.simulator import Simulator
from quorate.exchange.exchange import Exchange
from quorate.exchange.topologies.ring import ring
from quorate.programs.gossip import gossip
from quorate.programs.local_sgd import local_sgd
from quorate.programs.parameter_server import parameter_server
from quorate.programs.synchronous_sgd import synchronous_sgd
from quorate.tasks import Data, Task
from quorate.tasks.partitions.iid import iid
from quorate.training.gradient import Batch
from quorate.training.optimizer import Optimizer
from quorate.training.sync_periods.every import every
from quorate.training.training import Training

NETWORKS = {name: link for name, link in labs.NETWORKS.items() if link is not None}
TENTH = {"1gbit": "100mbit", "100mbit": "10mbit", "10mbit": "1mbit"}
PAUSE, PERIOD, SLOW = 0.010, 4, 1
PROGRAMS: dict[str, Callable[..., Any]] = {
    "ring all-reduce": synchronous_sgd,
    "one server": partial(parameter_server, servers=1),
    "two servers": partial(parameter_server, servers=2),
    "gossip": partial(gossip, topology=ring),
    "local SGD": partial(local_sgd, period=partial(every, tau=PERIOD)),
}
WARM_UP = 4  # steps, which end with a meeting of local SGD


class Paused:
    """A gradient of nothing, after a pause, that notes when it was asked for."""

    def __init__(self, numel: int, clock: Callable[[], float], pause: float) -> None:
        self._zero, self._clock, self._pause = torch.zeros(numel), clock, pause
        self.began: list[float] = []

    def __call__(self, parameters: Tensor, batch: Batch) -> tuple[float, Tensor]:
        """See `quorate.training.gradient.Gradient`."""
        self.began.append(self._clock())
        time.sleep(self._pause)
        return 1.0, self._zero.clone()


def training(size: int) -> Training:
    """Return a model of 101,000 parameters on data that is never looked at."""
    data = Data(torch.zeros(64, 1), torch.zeros(64))
    task = Task(lambda: nn.Linear(100, 1000), lambda output, y: output.mean(), data, data)
    return Training(task, iid, size, Rand(0))


def bound(name: str, made: Training, steps: int, node: Node) -> Any:
    """Return a program of one node, as a coroutine."""
    sgd = Optimizer("sgd", {"lr": 0.1})
    return PROGRAMS[name](node, made, Exchange(), optimizer=sgd, steps=steps, batch=1)


def per_step(began: list[float]) -> float:
    """Return seconds per step, of the periods of local SGD the mean."""
    times = began[WARM_UP:]
    periods = [(b - a) / PERIOD for a, b in zip(times[:-PERIOD:PERIOD], times[PERIOD::PERIOD], strict=False)]
    return statistics.median(periods)


def alone(steps: int) -> float:
    """Return the seconds of a step that meets nobody."""
    made = training(1)
    made.gradient = taken = Paused(made.layout.numel, time.perf_counter, PAUSE)  # type: ignore[assignment]
    update = Optimizer("sgd", {"lr": 0.1}).update(made.layout)
    parameters, state = made.initial().clone(), {}
    for step in range(steps):
        _, gradient = taken(parameters, made.batch(0, step, 1))
        parameters, state = update(parameters, gradient, state)
    return statistics.median(b - a for a, b in itertools.pairwise(taken.began))


def worker(steps: int) -> None:
    """Run all programs as one rank; rank 0 prints seconds per step by program, and the longest of workers alone."""
    torch.set_num_threads(1)
    found = {}
    with group(timeout=600) as node:
        torch.distributed.barrier()
        longest = torch.tensor(alone(steps))
        torch.distributed.all_reduce(longest, torch.distributed.ReduceOp.MAX)
        found["alone"] = float(longest)
        for name in PROGRAMS:
            made = training(node.size)
            made.gradient = taken = Paused(made.layout.numel, time.perf_counter, PAUSE)  # type: ignore[assignment]
            torch.distributed.barrier()
            node.run(bound(name, made, steps, node))
            found[name] = per_step(taken.began)
        if node.rank == 0:
            print(json.dumps(found), flush=True)


def predict(name: str, size: int, link: labs.Link, slow: bool, steps: int, pause: float) -> float:
    """Return the simulator's seconds per step of rank 0."""
    rate = link.bytes_per_second
    nodes = [{"ranks": (SLOW,), "uplink": rate / 10, "downlink": rate / 10}] if slow else []
    cluster = Cluster(
        seconds_per_sample=pause,
        uplink=rate,
        downlink=rate,
        latency=link.seconds / 2,
        node=tuple(nodes),
        transport="gloo",
    )
    made, times = training(size), []
    made.gradient = Paused(made.layout.numel, lambda: 0.0, 0.0)  # type: ignore[assignment]

    class Noted:
        """Note when rank 0 commits."""

        def restore(self, rank: int, shared: Any, own: Any) -> Any:
            return 0, shared, own

        def should_checkpoint(self, step: int) -> bool:
            return False

        def commit(self, rank: int, step: int, now: float, *_: Any) -> None:
            if rank == 0:
                times.append(now)

        def leave(self, rank: int, now: float) -> None:
            pass

    Simulator(size, cluster, recorder=Noted()).run(partial(bound, name, made, steps))
    return per_step([0.0, *times])


def compare(link: labs.Link, size: int, slow: bool, steps: int, netlab: str) -> list[float]:
    """Run all programs for real and on the simulator; return the absolute errors."""
    rates = {SLOW: TENTH[link.rate]} if slow else {}
    where = {"link": link, "netlab": netlab, "lab": "qfidelity", "rates": rates}
    (real,) = labs.run(__file__, [steps], size=size, **where)
    pause, errors = real.pop("alone"), []
    for name, seconds in real.items():
        predicted = predict(name, size, link, slow, steps, pause)
        error = predicted / seconds - 1
        errors.append(abs(error))
        links = f"{size} ranks{', one link 10x slower' if slow else ''}"
        figure(
            f"error of seconds per step: {link.label}, {links}, {name}",
            error,
            real=seconds,
            predicted=predicted,
            table="error of the predicted step time",
            row=f"{link.label}, {links}",
            column=name,
            text=f"{100 * error:+z.0f} %",
        )
    return errors


def main() -> None:
    """Compare all cases."""
    args = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    args.add_argument("--quick", action="store_true", help="100 Mbit/s and equal links only")
    args.add_argument("--netlab", help="command that lays out a shaped network; default: network.py")
    args.add_argument("--networks", nargs="+", default=list(NETWORKS), choices=list(NETWORKS))
    args.add_argument("--steps", type=int, default=20, help="where a step takes seconds, only 9")
    args.add_argument("--worker", type=int, help=argparse.SUPPRESS)
    options = args.parse_args()
    if options.worker:
        worker(options.worker)
        return
    netlab = options.netlab or network.command()
    if netlab is None:
        skip("a shaped network needs root, iproute2 and the kernel's netem")
    few, errors = WARM_UP + PERIOD + 1, []
    for name in ["100mbit/1ms"] if options.quick else options.networks:
        for size in (2, 4):
            for slow in [False] if options.quick else [False, True]:
                steps = few if options.quick or (slow and name == "10mbit/10ms") else options.steps
                errors += compare(NETWORKS[name], size, slow, steps, netlab)
    place = {"table": f"all {len(errors)} cases", "column": "absolute error"}
    for which, error, target in (("median", 100 * statistics.median(errors), 10), ("largest", 100 * max(errors), 25)):
        name = f"{which} absolute error of seconds per step"
        figure(name, error, target, at_least=False, row=which, text=f"{error:.2g} %", **place)


if __name__ == "__main__":
    run(main)

"""Cost of simulating many clients, and time to accuracy with slow clients.

MNIST, the 2NN of McMahan et al. Clients are available for some hours of each day; their speeds are log-normal, and
their links of four kinds. `scale`: seconds and peak memory of 200 synchronous rounds of 100 among 10,000 clients, whose
labels are by Dirichlet(0.5). `growth`: the same of 50 rounds among 1,000, 10,000 and 100,000 clients, with 6 of
scikit-learn's digits each. `target`: virtual time until the test accuracy is reached, with 1,000 clients. `--quick` has
1,000 clients and 20 rounds, and 500 clients.

Reading: the first two tables give the wall time and peak memory of simulating a federation; each round samples 100 of
the clients. The last gives the simulated time that 1,000 phones of unequal speed need on MNIST, 20 at a time. A
synchronous server waits for the slowest of them; FedBuff updates the model after every 5 replies.
"""

from __future__ import annotations

import argparse
import contextlib
import resource
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

import torch

from benchmarks.support.figures import data_folder, figure, run, skip
from quorate.core.cluster import Cluster, Distribution, Exceptional
from quorate.core.prng import Rand
from quorate.engines import NullRecorder
from quorate.engines.federated_simulator.simulator import FederationSimulator
from quorate.engines.local_training.trainer import CohortTrainer
from quorate.engines.trace import Trace
from quorate.exchange.exchange import Exchange
from quorate.federated.algorithms.fed_avg import FedAvg
from quorate.federated.availability.day_and_night import day_and_night
from quorate.federated.client import make_client
from quorate.programs.fed_buff import fed_buff
from quorate.programs.federated import federated
from quorate.tasks import Data, Task
from quorate.tasks.digits import digits
from quorate.tasks.mnist import mnist
from quorate.tasks.partitions.dirichlet import dirichlet
from quorate.tasks.partitions.iid import iid
from quorate.training.optimizer import Optimizer
from quorate.training.training import Training

COMMON = {"algorithm": FedAvg(), "optimizer": Optimizer("sgd", {"lr": 0.1}), "batch": 10, "epochs": 1}
LINKS = (("1 Mbit/s", "5 Mbit/s"), ("5 Mbit/s", "20 Mbit/s"), ("10 Mbit/s", "50 Mbit/s"), ("50 Mbit/s", "100 Mbit/s"))


def phones(size: int) -> Cluster:
    """Return machines whose slowest tenth is ten times as slow as the fastest, on links of four kinds."""
    nodes = [
        Exceptional.model_validate({"ranks": tuple(range(kind, size, len(LINKS))), "uplink": up, "downlink": down})
        for kind, (up, down) in enumerate(LINKS)
    ]
    server = Exceptional.model_validate({"ranks": (size,), "uplink": "10 Gbit/s", "downlink": "10 Gbit/s"})
    speeds = Distribution(name="lognormal", median=0.05, sigma=1.0)
    return Cluster(seconds_per_sample=speeds, latency=0.05, node=(*nodes, server))


class Reached(NullRecorder):
    """A recorder that evaluates, and remembers when a target was first reached.

    Args:
        training: of the task.
        every: rounds between two evaluations.
        target: test accuracy.
    """

    def __init__(self, training: Training, every: int, target: float) -> None:
        self._training, self._every, self._target = training, every, target
        self.best, self.seconds, self.round = 0.0, None, None

    def commit(self, rank, step, now, loss, shared, own, metrics=None) -> None:  # type: ignore[no-untyped-def]
        """See `Recorder`."""
        if step % self._every == 0:
            accuracy = self._training.evaluate(shared["parameters"])["accuracy"]
            self.best = max(self.best, accuracy)
            if accuracy >= self._target and self.seconds is None:
                self.seconds, self.round = now, step
                raise Enough


class Enough(Exception):
    """The target is reached."""


class Timed:
    """Local work, and how long it takes on this machine."""

    def __init__(self, training: Training) -> None:
        self._train, self.seconds, self.clients, self.passes = CohortTrainer(training.gradient), 0.0, 0, 0

    def __call__(self, works: Any) -> Any:
        """See `Train`."""
        began = time.perf_counter()
        found = self._train(works)
        self.seconds += time.perf_counter() - began
        self.clients += len(works)
        self.passes += 1
        return found


def simulated(program: Any, training: Training, cluster: Cluster, recorder: Any = None) -> dict[str, Any]:
    """Run a program; return what it took."""
    size, trace, train = training.size, Trace(training.size + 1), Timed(training)
    began, exchange = time.perf_counter(), Exchange()
    clients = make_client(program, training, exchange, size)
    simulator = FederationSimulator(
        clients,
        training.shards,
        cluster,
        rand=training.rand,
        recorder=recorder,
        trace=trace,
        train=train,
        availability=partial(day_and_night, there=36_000.0),
    )
    with contextlib.suppress(Enough):
        simulator.run(lambda server: program(server, training, exchange))
    wall = time.perf_counter() - began
    return {
        "wall_seconds": wall,
        "training_seconds": train.seconds,
        "beside_ms_per_client": 1e3 * (wall - train.seconds) / max(1, train.clients),
        "clients": train.clients,
        "clients_a_pass": train.clients / max(1, train.passes),
        "virtual_hours": simulator.now() / 3600,
        "gigabytes": trace.bytes / 1e9,
        "peak_gigabytes": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1e6,
    }


def scale(task: Task, size: int, rounds: int, cohort: int) -> None:
    """Measure many clients."""
    training = Training(task, partial(dirichlet, alpha=0.5), size, Rand(0))
    found = simulated(partial(federated, **COMMON, rounds=rounds, cohort=cohort), training, phones(size))
    place = {"table": f"{rounds} rounds, MLP on MNIST", "row": f"{size:,} clients"}
    figure("seconds", found["wall_seconds"], unit="s", column="wall time", **place, **found)
    figure("peak memory", found["peak_gigabytes"], unit="GB", column="peak memory", **place)


def growth(sizes: Sequence[int]) -> None:
    """Measure ever more clients, of which as many take part in a round."""
    small = digits()
    for size in sizes:
        drawn = torch.randint(len(small.train), (6 * size,), generator=Rand(0).fold("bench").generator())
        data = Data(small.train.x[drawn], small.train.y[drawn])
        task = Task(small.model, small.loss, data, small.test, small.metrics)
        began = time.perf_counter()
        training = Training(task, iid, size, Rand(0))
        prepared = time.perf_counter() - began
        found = simulated(partial(federated, **COMMON, rounds=50, cohort=100), training, phones(size))
        seconds = prepared + found["wall_seconds"]
        place = {"table": "50 rounds, small MLP, 6 samples per client", "row": f"{size:,} clients"}
        figure(f"{size:,} clients: seconds", seconds, unit="s", column="wall time", **place, prepared=prepared, **found)
        figure(f"{size:,} clients: memory", found["peak_gigabytes"], unit="GB", column="peak memory", **place)


def target(task: Task, size: int, accuracy: float) -> None:
    """Measure how soon servers reach a test accuracy."""
    training = Training(task, iid, size, Rand(0))
    many = {"rounds": 2_000, "epochs": 5}
    synchronous = partial(federated, **COMMON | many, cohort=20)
    ways = {
        "synchronous rounds": synchronous,
        "synchronous, selects 30 % more clients than it waits for": partial(synchronous, over_selection=0.3),
        "deadline of 60 s, late replies count in a later round": partial(
            synchronous, deadline=60.0, late="buffer", quorum=5
        ),
        "FedBuff": partial(fed_buff, **COMMON | many, concurrency=20, buffer=5),
    }
    for name, program in ways.items():
        recorder = Reached(training, 1 if name != "FedBuff" else 4, accuracy)
        found = simulated(program, training, phones(size), recorder)
        place = {"table": "server", "row": name, "column": f"simulated time to an accuracy of {100 * accuracy:g} %"}
        facts = {"round": recorder.round, "best": recorder.best}
        figure(
            f"{name}: virtual seconds to {100 * accuracy:g} %", recorder.seconds, unit="s", **place, **facts, **found
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, default=data_folder(), help="folder of data sets")
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--parts", nargs="*", default=["growth", "scale", "target"])
    parser.add_argument("--target", type=float, default=0.9, help="test accuracy")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    if "growth" in arguments.parts:
        growth((100, 1_000) if arguments.quick else (1_000, 10_000, 100_000))
    if arguments.data is None:
        skip("MNIST is needed: --data FOLDER")
    task = mnist(data=arguments.data, model="2nn")
    if "scale" in arguments.parts:
        scale(task, *((1_000, 20, 50) if arguments.quick else (10_000, 200, 100)))
    if "target" in arguments.parts:
        target(task, 500 if arguments.quick else 1_000, arguments.target)


if __name__ == "__main__":
    run(main)

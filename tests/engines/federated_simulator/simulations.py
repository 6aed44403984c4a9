"""A simulated federation of twelve unequal clients, its programs, and a recorder of checkpoints."""

from __future__ import annotations

from functools import partial

from quorate.core import checkpoint
from quorate.core.cluster import Cluster, Distribution, Event, Exceptional
from quorate.engines.federated_simulator.simulator import FederationSimulator
from quorate.exchange.exchange import Exchange
from quorate.federated.availability.on_and_off import on_and_off
from quorate.federated.client import make_client
from quorate.programs.fed_buff import fed_buff
from quorate.programs.federated import federated
from quorate.training.optimizer import Optimizer
from quorate.training.outer_optimizers.adam import Adam
from tests.tiny import classes, training

SIZE = 12
SGD = Optimizer("sgd", {"lr": 0.1})
MADE = training(classes(n=120), SIZE, unequal=True)
SPEEDS = Distribution(name="lognormal", median=0.01, sigma=1.0)
PHONES = Cluster(
    seconds_per_sample=SPEEDS,
    uplink=20e3,
    downlink=30e3,
    latency=0.001,
    node=(Exceptional(ranks=(1, 2, 3), uplink=2e3), Exceptional(ranks=(SIZE,), uplink=60e3, downlink=50e3)),
    event=(
        Event(at=0.4, kind="crash", ranks=(0, 5)),
        Event(at=1.5, kind="join", ranks=(5,)),
        Event(at=0.3, kind="slow", ranks=(4,), factor=3.0, lasts=1.0),
        Event(at=0.6, kind="cut", ranks=(6,), lasts=0.5),
    ),
    detection=0.2,
)
ON_AND_OFF = partial(on_and_off, up=1.5, down=0.7)


class Checkpoints:
    """A recorder that writes a checkpoint of every round, and can resume from one.

    Args:
        resumed: the checkpoint to resume from.
        stop: the round after which the run is interrupted.
    """

    def __init__(self, folder, trace, resumed=None, stop=None):
        self.folder, self.trace, self.resumed, self.stop, self.commits = folder, trace, resumed, stop, []
        if resumed is not None:
            trace.load(resumed.facts[-1]["trace"])

    def restore(self, rank, shared, own):
        return (
            (0, shared, own) if self.resumed is None else (self.resumed.step, self.resumed.shared, self.resumed.own[0])
        )

    def should_checkpoint(self, step):
        return True

    def evaluates(self, step):
        return False

    def commit(self, rank, step, now, loss, shared, own, metrics=None):
        checkpoint.write(self.folder, step, 0, 1, shared, {0: own}, {"trace": self.trace.state()})
        self.commits.append((step, now, loss, dict(metrics or {})))
        if step == self.stop:
            raise KeyboardInterrupt

    def leave(self, rank, now):
        pass


def bound(program, **settings):
    return partial(program, optimizer=SGD, batch=4, **settings)


def simulator(program, exchange=None, **settings):
    clients = make_client(program, MADE, exchange or Exchange(), SIZE)
    return FederationSimulator(clients, MADE.shards, settings.pop("cluster", PHONES), rand=MADE.rand, **settings)


def simulate(program, exchange=None, **settings):
    exchange = exchange or Exchange()
    return simulator(program, exchange, **settings).run(lambda server: program(server, MADE, exchange))


PROGRAMS = {
    "synchronous": bound(federated, algorithm=None, rounds=9, cohort=4, over_selection=0.5, deadline=0.5),
    "late replies buffered": bound(
        federated, algorithm=None, rounds=9, cohort=4, deadline=0.3, late="buffer", partial=True, outer_optimizer=Adam()
    ),
    "asynchronous": bound(fed_buff, algorithm=None, rounds=9, concurrency=6, buffer=2),
}


def with_algorithm(program):
    from quorate.federated.algorithms.fed_avg import FedAvg

    return partial(program.func, **{**program.keywords, "algorithm": FedAvg()})

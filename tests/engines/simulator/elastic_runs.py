"""Simulations in which workers leave and join, with a recorder of their membership epochs."""

from __future__ import annotations

from quorate.core.cluster import Cluster
from quorate.core.prng import Rand
from quorate.engines.fault_schedule import FaultSchedule
from quorate.engines.simulator.batching import Batching
from quorate.engines.simulator.membership_epochs import ElasticSimulator
from quorate.engines.trace import Trace
from quorate.exchange.exchange import Exchange
from quorate.training.elastic_sampler import ElasticTraining
from quorate.training.optimizer import Optimizer
from tests.tiny import classes

SIZE, STEPS, BATCH = 4, 15, 2
EACH = {"steps": STEPS, "batch": BATCH, "optimizer": Optimizer("sgd", {"lr": 0.1, "momentum": 0.9})}


class Sharded:
    """Training data of which all members take equal parts."""

    def __init__(self, training):
        self.training, self.samples_used = training, training.samples_used

    def divide(self, step, position, size):
        self.training.divide(step, position, [0] * size)


class Memory:
    """Keeps every epoch, and what its members commit."""

    def __init__(self):
        self.epochs, self.commits, self.stalls, self.checked = [], [], [], True

    def begin_epoch(self, epoch):
        self.epochs.append(epoch)
        self.commits.append({})
        return self

    def first_step(self, epoch, stall, step):
        self.stalls.append((epoch.number, stall, step))

    def is_complete(self, step):
        members, commits = self.epochs[-1].members, self.commits[-1]
        return step == self.epochs[-1].step or all((rank, step) in commits for rank in members)

    def restore(self, rank, shared, own):
        epoch = self.epochs[-1]
        if not epoch.step:
            return 0, shared, own
        return epoch.step, epoch.committed[rank].shared, epoch.committed[rank].own

    def should_checkpoint(self, step):
        return False

    evaluates = should_checkpoint

    def commit(self, rank, step, now, loss, shared, own, metrics=None):
        assert rank in self.epochs[-1].members
        self.commits[-1][rank, step] = now


def simulated(program, *events, task=None, size=SIZE, check_aliasing=False, **settings):
    """Return the parameters, the recording, the trace and the training; a step takes about 0.1 s."""
    links = {"seconds_per_sample": 0.02, "latency": 0.005, "uplink": 1e4, "downlink": 1e4, "detection": 0.5}
    cluster = Cluster(**links | {"event": events} | settings)
    training = ElasticTraining(task or classes(n=60), Rand(3), BATCH)
    memory, trace = Memory(), Trace(size)
    simulator = ElasticSimulator(
        cluster,
        FaultSchedule(cluster, size),
        Sharded(training),
        memory,
        trace,
        rand=training.rand,
        batching=Batching(exact=True),
        check_aliasing=check_aliasing,
    )
    found = simulator.run(lambda node: program(node, training, Exchange()))
    return found, memory, trace, training


def event(kind, at, *ranks, **more):
    return {"kind": kind, "at": at, "ranks": ranks} | more

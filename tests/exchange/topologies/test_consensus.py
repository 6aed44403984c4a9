"""The gossip program among 1,000 workers converges to consensus at the rate of the spectral gap.

The learning rate is 0, and every worker starts from parameters of its own. The asymptotic rate is reached late, so the
workers start from the result of many matrix products, rescaled; from there on the simulator runs the program.
"""

from __future__ import annotations

import math
import os
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn

from quorate.core.prng import Rand
from quorate.engines.simulator.batching import Batching
from quorate.engines.simulator.simulator import Simulator
from quorate.exchange import topology_spectrum
from quorate.exchange.exchange import Exchange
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
from tests.tiny import FREE

ALL_CASES = os.environ.get("QUORATE_ALL_CASES") == "1"
WIDTH = 4


class OwnStart:
    """A recorder that gives each rank its own row of `start`, and keeps the last parameters of all."""

    def __init__(self, start):
        self.start, self.now = start, start.clone()

    def restore(self, rank, shared, own):
        return 0, shared, own | {"parameters": self.start[rank].clone()}

    def should_checkpoint(self, step):
        return False

    def commit(self, rank, step, now, loss, shared, own, metrics=None):
        self.now[rank] = own["parameters"]


def mixed(topology, start, steps):
    """Run gossip from the rows of `start`; return the parameters of each worker, and the results of the program."""
    size = len(start)
    data = Data(torch.zeros(size, 1, dtype=torch.float64), torch.zeros(size, WIDTH, dtype=torch.float64))
    task = Task(lambda: nn.Linear(1, WIDTH, bias=False).double(), nn.functional.mse_loss, data, data)
    recorder, sgd = OwnStart(start), Optimizer("sgd", {"lr": 0.0})
    program = partial(gossip, optimizer=sgd, topology=topology, steps=steps, batch=1)
    simulator = Simulator(size, FREE, batching=Batching(exact=False), recorder=recorder)
    made = Training(task, iid, size, Rand(0))
    ends = simulator.run(lambda node: program(node, made, Exchange()))
    return recorder.now, ends


def distance(rows):
    return float((rows - rows.mean(dim=0)).norm())


def premixed(topology, size, periods):
    """Return rows with mean 0 and norm 1, after mixing for a number of periods."""
    rows = np.random.default_rng(0).standard_normal((size, WIDTH))
    matrices = topology_spectrum.matrices(topology, size)
    for period in range(periods):
        for one in matrices:
            rows = one @ rows
        if period % 10 == 9 or len(matrices) > 1:
            rows -= rows.mean(axis=0)
            rows /= np.linalg.norm(rows)
    return torch.from_numpy(rows)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("topology", "before", "steps"),
    [
        (ring, 100_000, 3),
        *([(torus, 3_000, 4), (exponential, 100, 3), (random_regular, 500, 4)] if ALL_CASES else []),
        (one_peer_exponential, 30, 10),
    ],
)
def test_a_thousand_workers_converge_at_the_rate_of_the_spectral_gap(topology, before, steps):
    start = premixed(topology, 1000, before)
    after, _ = mixed(topology, start, steps)
    rate = math.log(distance(after) / distance(start)) / steps
    assert rate == pytest.approx(math.log(1 - topology_spectrum.spectral_gap(topology, 1000)), rel=0.05)
    torch.testing.assert_close(after.mean(dim=0), start.mean(dim=0), rtol=0, atol=1e-15)


@pytest.mark.slow
@pytest.mark.parametrize(("topology", "size", "steps"), [(one_peer_exponential, 1024, 10), (complete, 128, 1)])
def test_all_workers_have_the_exact_mean_if_the_gap_is_one(topology, size, steps):
    start = torch.randn(size, WIDTH, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    after, ends = mixed(topology, start, steps)
    assert topology_spectrum.spectral_gap(topology, size) == 1
    assert distance(after) < 1e-13 * distance(start)
    torch.testing.assert_close(ends[0], start.mean(dim=0), rtol=0, atol=1e-14)

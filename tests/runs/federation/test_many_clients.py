"""A simulated federation of very many clients samples from all of them, and sends only to its cohorts."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.nn import functional

import quorate
from quorate.core.prng import Rand
from quorate.federated.round_log import read_rounds
from quorate.tasks import Data, Task

CLIENTS = 100_000
COHORT = 100
ROUNDS = 10


@pytest.mark.slow
def test_hundred_thousand_clients_learn_with_the_traffic_of_their_cohorts(tmp_path):
    weights = torch.linspace(-1, 1, 8)
    x = torch.randn(6 * CLIENTS, 8, generator=Rand(0).generator())
    y = x @ weights[:, None]
    task = Task(lambda: nn.Linear(8, 1, bias=False), functional.mse_loss, Data(x, y), Data(x[:100], y[:100]))
    run = quorate.run(
        task,
        simulate=CLIENTS,
        program={"name": "federated", "rounds": ROUNDS, "cohort": COHORT, "batch": "full"},
        optimizer={"name": "sgd", "lr": 0.4},
        availability={"name": "day_and_night"},
        comparison={"clients": 0},
        out=tmp_path / "run",
    )
    torch.testing.assert_close(run.parameters["weight"][0], weights, rtol=0, atol=1e-3)
    cohorts = [line["accepted"] for line in read_rounds(run.folder)]
    assert [len(each) for each in cohorts] == [COHORT] * ROUNDS
    assert {10 * client // CLIENTS for cohort in cohorts for client in cohort} == set(range(10))
    assert run.result["bytes"] < CLIENTS * weights.nbytes / 10

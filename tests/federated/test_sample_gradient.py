from __future__ import annotations

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.core.errors import RunError
from quorate.core.prng import Rand
from quorate.engines.local_training.trainer import CohortTrainer
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.exchange import Exchange
from quorate.federated import Request
from quorate.federated.client import ClientTask, gradient_client
from quorate.federated.sample_gradient import shuffled_range
from quorate.training.gradient import Batch
from quorate.training.optimizer import Optimizer
from tests.tiny import classes, training

MADE = training(classes(lambda: torch.nn.Linear(6, 3).double(), n=40, dtype=torch.float64), 4)
CLIENTS = gradient_client(MADE, Exchange(), 4, Optimizer("lamb"), 32, 4, Identity())


def task(first: float, samples: float, client: int = 0) -> ClientTask:
    request = Request(3, {"parameters": (MADE.initial(),)}, {"step": 2.0, "first": first, "samples": samples})
    return ClientTask(client, {}, request, MADE.shards[client])


@settings(max_examples=20, deadline=None)
@given(st.lists(st.integers(1, 9), min_size=1, max_size=9), st.integers(1, 12))
def test_successive_requests_hold_each_sample_once_in_an_epoch(counts, n):
    samples, first, found = torch.arange(100, 100 + n), 0, []
    for count in counts:
        found += shuffled_range(samples, first, count, Rand(1)).tolist()
        first += count
    assert len(found) == sum(counts)
    for epoch in range(sum(counts) // n):
        assert sorted(found[epoch * n : (epoch + 1) * n]) == samples.tolist()


@pytest.mark.parametrize("samples", [1, 4, 11, 32])
def test_a_reply_is_the_mean_gradient_over_the_samples_of_its_request_whatever_the_client(samples):
    indices = shuffled_range(torch.arange(40), 30, samples, MADE.rand)
    loss, gradient = MADE.gradient(MADE.initial(), Batch(indices, samples, ("any",), MADE.rand))
    for client in (0, 3):
        memory, reply = CLIENTS(task(30, samples, client))
        torch.testing.assert_close(reply.message("update")[0], gradient)
        assert reply.numbers == {"samples": samples, "steps": -(-samples // 4), "loss": pytest.approx(loss)}
        assert not memory["algorithm"]


def test_a_simulation_computes_the_same_bits_and_knows_the_cost_before():
    each = task(5, 10)
    ((_, together),) = CLIENTS.run_batch([each], CohortTrainer(MADE.gradient))
    assert torch.equal(together.message("update")[0], CLIENTS(each)[1].message("update")[0])
    assert CLIENTS.cost(each) == 10


@pytest.mark.parametrize(("first", "samples"), [(0, 33), (0, 0), (0, 1.5), (-1, 4), (1e300, 4), (0, float("nan"))])
def test_a_request_for_other_numbers_of_samples_is_refused(first, samples):
    with pytest.raises(RunError, match="a request has 1 to 32"):
        CLIENTS(task(first, samples))

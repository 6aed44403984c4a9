from __future__ import annotations

import pytest
import torch

from quorate.core.errors import RunError
from quorate.core.trees import leaf
from quorate.federated import InMemoryReply, Request
from quorate.federated.algorithms.fed_avg import FedAvg
from quorate.federated.algorithms.fed_per import FedPer
from quorate.federated.algorithms.scaffold import Scaffold
from quorate.runs.federation.repeated_rounds import with_last_round

RESIDUAL = {"codec": {"update": {"residual": torch.ones(2)}}}
LAYERS = {"algorithm": {"layers": torch.ones(2)}}


def client(algorithm, state):
    """A client that has trained in rounds 0 to 4, counted from 0; what its function receives, and what it logs."""
    received, log = [], []

    def handle(memory, request):
        received.append(memory)
        return state, InMemoryReply(0, request.round, {}, {}, request.kind)

    noticing, memory = with_last_round(algorithm, log.append)(handle), {}
    for round in range(5):
        memory, _ = noticing(memory, Request(round, {}, {}))
    assert not log
    return noticing, memory, received, log


def test_residuals_restart_when_the_server_repeats_a_round():
    noticing, memory, received, log = client(FedPer(), {**RESIDUAL, **LAYERS})
    assert received[-1].keys() == {"codec", "algorithm"}
    memory, _ = noticing(memory, Request(2, {}, {}))
    assert received[-1].keys() == {"algorithm"}
    assert log == ["the server has resumed from a backup: this client repeats the rounds 3 to 5"]
    memory, _ = noticing(memory, Request(3, {}, {}))
    assert received[-1].keys() == {"codec", "algorithm"}
    assert int(leaf(memory, "round")) == 3
    assert len(log) == 1


def test_evaluations_and_new_attempts_are_no_repetitions():
    noticing, memory, received, log = client(FedAvg(), RESIDUAL)
    assert noticing(memory, Request(1, {}, {}, "evaluate"))[0] is memory
    noticing(memory, Request(4, {}, {"attempt": 1.0}))
    assert received[-1].keys() == {"codec"}
    assert not log


def test_retried_secure_round_restores_the_previous_client_state():
    def count(memory, request):
        return {"codec": {"updates": memory.get("codec", {}).get("updates", torch.tensor(0)) + 1}}, None

    noticing, memory, counts = with_last_round(FedAvg(), pytest.fail)(count), {}, []
    for round, attempt in [(0, 0), (0, 1), (1, 1), (1, 2), (1, 3), (2, 0)]:
        memory, _ = noticing(memory, Request(round, {}, {"terms": 3.0, "attempt": float(attempt)}))
        counts.append(int(memory["codec"]["updates"]))
    assert counts == [1, 1, 2, 2, 2, 3]


def test_a_client_without_a_memory_repeats_rounds_as_they_were():
    noticing, memory, received, log = client(FedAvg(), {})
    assert memory == {}
    noticing(memory, Request(2, {}, {}))
    assert (received[-1], log) == ({}, [])


def test_algorithms_that_need_both_sides_at_one_round_end_the_client():
    noticing, memory, *_ = client(Scaffold(), {"algorithm": {"control": torch.ones(2)}})
    with pytest.raises(RunError, match=r"backup, at round 3, but this client has trained up to round 5: `scaffold`"):
        noticing(memory, Request(2, {}, {}))

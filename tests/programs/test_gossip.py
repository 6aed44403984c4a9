from __future__ import annotations

from functools import partial

import pytest
import torch

from quorate.core.errors import RecipeError
from quorate.exchange.topologies import regular
from quorate.exchange.topologies.directed_ring import directed_ring
from quorate.exchange.topologies.one_peer_exponential import one_peer_exponential
from quorate.exchange.topologies.ring import ring
from quorate.exchange.topologies.torus import torus
from quorate.programs import make_plan
from quorate.programs.gossip import gossip
from quorate.training.optimizer import Optimizer
from tests.exchange.topologies.matrices import mixing_matrix
from tests.programs.recorders import Memory
from tests.tiny import classes, train, training

SGD = Optimizer("sgd", {"lr": 0.1})


@pytest.mark.integration
@pytest.mark.parametrize("size", [1, 2, 3, 5])
def test_agrees_with_the_matrix_form(size):
    """D-PSGD, algorithm 1: X <- W X - lr * gradients at X, one row per worker; the mean row at the end."""
    made, memory = training(classes(dtype=torch.float64, model=lambda: torch.nn.Linear(6, 3).double()), size), Memory()
    replicas = made.initial().repeat(size, 1)
    mixing = mixing_matrix(ring, size)
    for step in range(6):
        gradients = [made.gradient(replicas[rank].clone(), made.batch(rank, step, 4))[1] for rank in range(size)]
        replicas = mixing @ replicas - 0.1 * torch.stack(gradients)
    ends, _ = train(gossip, made, optimizer=SGD, topology=ring, steps=6, batch=4, simulator={"recorder": memory})
    for rank in range(size):
        torch.testing.assert_close(memory.kept[rank, 6][1]["parameters"], replicas[rank], rtol=1e-12, atol=1e-13)
    torch.testing.assert_close(ends[0], replicas.mean(dim=0), rtol=1e-12, atol=1e-13)


def test_messages_go_to_neighbours_only_until_the_end():
    made = training(size=5)
    _, trace = train(gossip, made, optimizer=SGD, topology=ring, steps=4, batch=4)
    sent = 4 * made.layout.numel
    assert trace.links == {(rank, (rank + side) % 5): [4 * sent, 4] for rank in range(5) for side in (-1, 1)}
    assert trace.ring[1] == 2 * 4


@pytest.mark.integration
@pytest.mark.parametrize("topology", [torus, one_peer_exponential, directed_ring])
def test_other_graphs_agree_with_the_matrix_form_too(topology):
    made = training(classes(dtype=torch.float64, model=lambda: torch.nn.Linear(6, 3).double()), 6)
    replicas = made.initial().repeat(6, 1)
    for step in range(5):
        gradients = [made.gradient(replicas[rank].clone(), made.batch(rank, step, 4))[1] for rank in range(6)]
        replicas = mixing_matrix(topology, 6, step) @ replicas - 0.1 * torch.stack(gradients)
    ends, _ = train(gossip, made, optimizer=SGD, topology=topology, steps=5, batch=4)
    torch.testing.assert_close(ends[0], replicas.mean(dim=0), rtol=1e-12, atol=1e-13)


def test_one_message_per_link_of_a_directed_graph():
    made = training(size=5)
    _, trace = train(gossip, made, optimizer=SGD, topology=directed_ring, steps=4, batch=4)
    assert trace.links == {(rank, (rank + 1) % 5): [4 * 4 * made.layout.numel, 4] for rank in range(5)}


def test_the_plan_refuses_a_graph_that_would_not_keep_the_mean():
    def line(rank, size, step):
        return regular(rank, [max(rank - 1, 0)])

    with pytest.raises(RecipeError, match="hint: use program `push_sum`"):
        make_plan(partial(gossip, optimizer=SGD, topology=line, steps=1), 4)
    assert make_plan(partial(gossip, topology=ring), 4).summary[0] == ("topology", "ring")

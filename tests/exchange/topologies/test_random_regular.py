from __future__ import annotations

import math
from functools import partial

import pytest

from quorate.core.errors import RecipeError
from quorate.exchange.topologies.random_regular import random_regular
from quorate.exchange.topology_spectrum import spectral_gap
from tests.exchange.topologies.matrices import is_connected

PINNED = [{1, 5, 6}, {0, 3, 4}, {4, 5, 6}, {1, 4, 7}, {1, 2, 3}, {0, 2, 7}, {0, 2, 7}, {3, 5, 6}]


def neighbors(size, degree, seed=0):
    """Return the neighbours of each worker, without itself."""
    graph = partial(random_regular, degree=degree, seed=seed)
    return [{peer for peer, _ in graph(rank, size, 0)} - {rank} for rank in range(size)]


@pytest.mark.parametrize(
    ("size", "degree"), [(5, 2), (6, 3), (10, 3), (11, 4), (12, 5), (12, 8), (17, 14), (40, 2), (50, 30), (200, 7)]
)
def test_is_a_connected_graph_of_the_given_degree(size, degree):
    for seed in range(5):
        peers = neighbors(size, degree, seed)
        assert {len(each) for each in peers} == {degree}
        assert all(rank in peers[peer] for rank in range(size) for peer in peers[rank])
        assert is_connected(partial(random_regular, degree=degree, seed=seed), size)


@pytest.mark.parametrize("size", [1, 2, 4, 5])
def test_few_workers_have_a_complete_graph(size):
    assert neighbors(size, 4) == [set(range(size)) - {rank} for rank in range(size)]
    assert neighbors(size, 7) == neighbors(size, 4)


def test_every_cubic_graph_of_six_workers_is_drawn():
    """There are 70 with labels: 10 complete bipartite ones and 60 prisms."""
    drawn = {frozenset((i, j) for i, each in enumerate(neighbors(6, 3, seed)) for j in each) for seed in range(1000)}
    assert len(drawn) == 70


def test_the_graph_of_a_seed_never_changes():
    assert neighbors(8, 3) == PINNED
    assert neighbors(8, 3, seed=1) != PINNED


@pytest.mark.integration
def test_the_second_eigenvalue_is_near_the_bound_of_alon_and_boppana():
    """2 sqrt(d - 1) for the adjacency matrix; with the worker itself, (1 + that) / (d + 1)."""
    bound = (1 + 2 * math.sqrt(3)) / 5
    for seed in range(3):
        assert 1 - spectral_gap(partial(random_regular, seed=seed), 1000) == pytest.approx(bound, rel=0.02)


@pytest.mark.parametrize(
    ("size", "degree", "message"),
    [
        (
            9,
            3,
            "there is no graph of 9 workers with 3 neighbours each: one of the numbers must be even\nhint: degree = 4",
        ),
        (
            9,
            1,
            "`degree` must be at least 2 to connect all workers, got 1\nhint: degree = 4",
        ),
    ],
)
def test_refuses_graphs_that_do_not_exist(size, degree, message):
    with pytest.raises(RecipeError) as caught:
        neighbors(size, degree)
    assert str(caught.value) == message

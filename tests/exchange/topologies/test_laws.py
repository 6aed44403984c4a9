"""Laws of every topology; a new file in `quorate/exchange/topologies` is tested automatically."""

from __future__ import annotations

from itertools import product

import pytest
import torch

from quorate.core import registry
from quorate.exchange import topology_spectrum
from quorate.exchange.topologies import declared_period, out_neighbors
from quorate.exchange.topology_checks import row
from tests.exchange.topologies.matrices import doubly_stochastic, is_connected, mixing_matrix, symmetric

NAMES = sorted(registry.names("topology"))
DIRECTED = {"directed_ring", "directed_exponential", "one_peer_exponential"}
STEPS = (0, 1, 7)
SIZES = [*range(1, 18), 33, 64]
every_topology = pytest.mark.parametrize("name", NAMES)
every_size = pytest.mark.parametrize("size", SIZES)


def topology(name):
    return registry.build("topology", {"name": name})


def test_components_are_discovered():
    assert {"ring", "torus", "one_peer_exponential"} | DIRECTED <= set(NAMES)


@pytest.mark.integration
@every_topology
@every_size
def test_rows_are_weights_of_a_mean_in_the_order_of_ranks_with_the_worker_itself(name, size):
    for rank, step in product(range(size), STEPS):
        neighbors = row(topology(name), rank, size, step)
        peers = [peer for peer, _ in neighbors]
        assert peers == sorted(set(peers))
        assert rank in peers
        assert set(peers) <= set(range(size))
        assert all(weight > 0 for _, weight in neighbors)
        assert sum(weight for _, weight in neighbors) == pytest.approx(1, abs=1e-12)


@pytest.mark.integration
@every_topology
@every_size
def test_the_mixing_matrix_is_doubly_stochastic(name, size):
    for step in STEPS:
        weights, ones = mixing_matrix(topology(name), size, step), torch.ones(size, dtype=torch.float64)
        torch.testing.assert_close(weights.sum(dim=0), ones)
        torch.testing.assert_close(weights.sum(dim=1), ones)
    assert doubly_stochastic(topology(name), size)


@pytest.mark.integration
@every_topology
@every_size
def test_undirected_topologies_are_symmetric(name, size):
    if name not in DIRECTED:
        weights = mixing_matrix(topology(name), size)
        assert torch.equal(weights != 0, (weights != 0).T)
        assert torch.equal(weights, weights.T)
        assert symmetric(topology(name), size)
    elif size > 4:
        assert not symmetric(topology(name), size)


@pytest.mark.integration
@every_topology
@every_size
def test_out_neighbors_are_the_column_of_the_mixing_matrix(name, size):
    built = topology(name)
    for step in STEPS:
        columns = mixing_matrix(built, size, step).T.tolist()
        for rank in range(size):
            expected = [(peer, weight) for peer, weight in enumerate(columns[rank]) if weight]
            assert out_neighbors(built, rank, size, step) == expected


@every_topology
@every_size
def test_is_a_function_with_the_declared_period(name, size):
    built, again = topology(name), topology(name)
    period = declared_period(built, size)
    assert period is not None
    for step in range(period + 1):
        for rank in range(size):
            assert built(rank, size, step) == again(rank, size, step) == built(rank, size, step + period)
    assert topology_spectrum.find_period(built, size) == period


@every_topology
@every_size
def test_is_connected(name, size):
    assert is_connected(topology(name), size)
    assert topology_spectrum.spectral_gap(topology(name), size) > 0


@pytest.mark.slow
@every_topology
@pytest.mark.parametrize("size", range(1, 10))
def test_mixing_converges_to_the_mean(name, size):
    made, product = topology(name), torch.eye(size, dtype=torch.float64)
    for step in range(40 * size):
        product = mixing_matrix(made, size, step) @ product
    spread = (product - 1 / size).abs().max()
    assert spread < 0.5 / size

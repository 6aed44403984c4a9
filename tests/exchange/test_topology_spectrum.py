from __future__ import annotations

import math
from functools import partial

import numpy as np
import pytest
import torch

from quorate.core import registry
from quorate.exchange import topology_spectrum
from quorate.exchange.topologies import metropolis, periodic, regular
from quorate.exchange.topologies.complete import complete
from quorate.exchange.topologies.directed_ring import directed_ring
from quorate.exchange.topologies.one_peer_exponential import one_peer_exponential
from quorate.exchange.topologies.random_regular import random_regular
from quorate.exchange.topologies.ring import ring
from quorate.exchange.topologies.torus import torus
from quorate.exchange.topology_spectrum import find_components, find_period, spectral_gap
from tests.exchange.topologies.matrices import doubly_stochastic, is_connected, mixing_matrix, symmetric

torch.set_num_threads(1)


def hypercube(rank, size, step):
    return regular(rank, [rank ^ (1 << k) for k in range((size - 1).bit_length())])


def two_rings(rank, size, step):
    half = size // 2
    return tuple((peer + rank // half * half, weight) for peer, weight in ring(rank % half, half, step))


def chord(rank, size, step):
    """A directed ring with one more edge: rank 0 also receives from the rank in the middle."""
    return regular(rank, [(rank - 1) % size, *([size // 2] if rank == 0 else [])])


def one_way(rank, size, step):
    """A directed path: rank 0 receives from no other."""
    return regular(rank, [max(rank - 1, 0)])


def path(rank, size, step):
    peers = [peer for peer in (rank - 1, rank + 1) if 0 <= peer < size]
    return metropolis(rank, peers, lambda peer: 1 if peer in (0, size - 1) else 2)


def bridged(rank, size, step):
    """Two random graphs with one edge between them: they mix fast, but their means converge slowly."""
    half = size // 2

    def peers(rank):
        own = {peer + rank // half * half for peer, _ in random_regular(rank % half, half, 0)}
        return own | ({half} if rank == 0 else {0} if rank == half else set())

    return metropolis(rank, peers(rank), lambda peer: len(peers(peer)) - 1)


@pytest.mark.integration
@pytest.mark.parametrize("size", [3, 5, 10, 100, 1000])
def test_the_gap_of_a_ring(size):
    rest = [abs(1 + 2 * math.cos(2 * math.pi * k / size)) / 3 for k in range(1, size)]
    assert spectral_gap(ring, size) == pytest.approx(1 - max(rest), rel=1e-6, abs=1e-12)


@pytest.mark.parametrize("size", [4, 16, 256, 1024])
def test_the_gap_of_a_hypercube(size):
    """Eigenvalues (1 + m - 2k) / (m + 1), k = 0 .. m."""
    assert spectral_gap(hypercube, size) == pytest.approx(2 / (1 + math.log2(size)), abs=1e-12)


def test_the_gap_of_a_large_torus():
    """The nearest eigenvalue to 1 is that of the longer direction's slowest wave."""
    assert spectral_gap(torus, 1000) == pytest.approx((2 - 2 * math.cos(2 * math.pi / 40)) / 5, rel=1e-9)


@pytest.mark.slow
@pytest.mark.parametrize("topology", [ring, path, chord, bridged, one_peer_exponential, directed_ring, complete])
def test_sparse_and_dense_solvers_agree(topology, monkeypatch):
    sparse = spectral_gap(topology, 502)
    monkeypatch.setattr(topology_spectrum, "_DENSE", 502)
    assert sparse == pytest.approx(spectral_gap(topology, 502), rel=1e-5, abs=1e-12)


@pytest.mark.parametrize("size", [2, 3, 8])
@pytest.mark.parametrize("topology", [path, chord, one_peer_exponential])
def test_agrees_with_the_definition(topology, size):
    """1 - |second eigenvalue of the product over one period|^(1 / period)."""
    period, product = find_period(topology, size), torch.eye(size, dtype=torch.float64)
    for step in range(period):
        product = mixing_matrix(topology, size, step) @ product
    second = sorted(torch.linalg.eigvals(product).abs().tolist())[-2]
    expected = 1 - second ** (1 / period) if second > 1e-12 else 1
    assert spectral_gap(topology, size) == pytest.approx(expected, abs=1e-9)


def test_the_gap_is_0_if_disconnected_and_1_for_one_worker():
    assert spectral_gap(two_rings, 8) == pytest.approx(0, abs=1e-12)
    assert spectral_gap(ring, 1) == spectral_gap(complete, 5) == 1


@pytest.mark.integration
def test_a_gap_that_is_not_found_is_an_error():
    with pytest.raises(RuntimeError, match="No convergence"):
        spectral_gap(chord, 1600)


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(registry.names("topology")))
def test_the_gap_of_a_thousand_workers_is_found(name):
    topology = registry.build("topology", {"name": name})
    assert 0 < spectral_gap(topology, 1000) <= 1 + 1e-9


@pytest.mark.parametrize(
    ("topology", "facts"),
    [
        (ring, (True, True, True)),
        (path, (True, True, True)),
        (two_rings, (False, True, True)),
        (directed_ring, (True, False, True)),
        (one_peer_exponential, (True, False, True)),
        (chord, (True, False, False)),
        (one_way, (False, False, False)),
    ],
)
def test_connectivity_symmetry_and_double_stochasticity_are_detected(topology, facts):
    assert (is_connected(topology, 8), symmetric(topology, 8), doubly_stochastic(topology, 8)) == facts


def test_the_components_of_a_graph():
    matrices = topology_spectrum.matrices(two_rings, 6)
    assert find_components(matrices) == find_components(matrices, directed=True) == [[0, 1, 2], [3, 4, 5]]
    assert find_components(topology_spectrum.matrices(one_way, 3)) == [[0, 1, 2]]
    assert find_components(topology_spectrum.matrices(one_way, 3), directed=True) == [[0], [1], [2]]
    assert find_components([one[:4, :4] for one in topology_spectrum.matrices(partial(torus, rows=2), 8)]) == [
        [0, 1, 2, 3]
    ]


@pytest.mark.parametrize("period", [1, 3, 16])
def test_finds_a_period_that_is_not_declared(period):
    def turning(rank, size, step):
        return regular(rank, [(rank - 1 - step % period) % size])

    assert find_period(turning, 40) == period
    assert find_period(periodic(2 * period)(lambda *where: turning(*where)), 40) == 2 * period


def test_without_a_period_the_first_steps_are_analysed():
    def wandering(rank, size, step):
        return regular(rank, [(rank - 1 - step) % size])

    assert find_period(wandering, 100) == topology_spectrum.SEARCHED
    assert len(topology_spectrum.matrices(wandering, 100)) == topology_spectrum.SEARCHED


def test_column_stochastic_matrix_keeps_edges_and_sums_to_one():
    (one,) = topology_spectrum.matrices(chord, 6)
    columns = topology_spectrum.column_stochastic(one)
    np.testing.assert_allclose(columns.sum(axis=0), np.ones(6), atol=1e-15)
    np.testing.assert_array_equal((columns != 0).toarray(), (one != 0).toarray())

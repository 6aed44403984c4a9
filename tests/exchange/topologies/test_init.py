from __future__ import annotations

from functools import partial

import pytest
import torch

from quorate.exchange.topologies import declared_period, metropolis, out_neighbors, periodic, regular
from tests.exchange.topologies.matrices import mixing_matrix

EDGES = {0: {1, 2, 3}, 1: {0}, 2: {0, 3}, 3: {0, 2, 4}, 4: {3}}


def irregular(rank, size, step):
    return metropolis(rank, EDGES[rank], lambda peer: len(EDGES[peer]))


def test_metropolis_weights_agree_with_the_definition():
    """W_ij = 1 / (1 + max(d_i, d_j)) on edges, and the rest of 1 on the diagonal."""
    expected = torch.zeros(5, 5, dtype=torch.float64)
    for i, peers in EDGES.items():
        for j in peers:
            expected[i, j] = 1 / (1 + max(len(EDGES[i]), len(EDGES[j])))
    expected += torch.diag(1 - expected.sum(dim=1))
    torch.testing.assert_close(mixing_matrix(irregular, 5), expected, rtol=0, atol=1e-15)
    assert torch.equal(expected, expected.T)
    assert bool((expected.diag() > 0).all())


def test_metropolis_weights_of_equal_degrees_are_equal():
    assert regular(2, [0, 2, 1]) == ((0, 1 / 3), (1, 1 / 3), (2, 1 / 3))
    for one, other in zip(metropolis(2, [0, 2, 1], lambda _: 2), regular(2, [0, 1]), strict=True):
        assert one == pytest.approx(other, abs=1e-15)
    assert metropolis(0, [], lambda _: 0) == regular(0, []) == ((0, 1.0),)


def test_a_declared_period_holds_for_all_settings():
    @periodic(lambda size: size + 1)
    def turning(rank, size, step, *, speed):
        return ((rank, 1.0),)

    assert declared_period(partial(turning, speed=2), 4) == 5
    assert declared_period(irregular, 4) is None
    with pytest.raises(ValueError, match="at least 1 step, got 0"):
        periodic(0)


def test_out_neighbors_are_computed_once_per_step_or_period():
    calls = []

    def turning(rank, size, step):
        calls.append(step)
        return sorted([(rank, 0.5), ((rank - 1 - step % 2) % size, 0.5)])

    declared = periodic(2)(lambda rank, size, step: turning(rank, size, step))
    for rank in range(5):
        assert out_neighbors(declared, rank, 5, 6) == sorted([(rank, 0.5), ((rank + 1) % 5, 0.5)])
        assert out_neighbors(declared, rank, 5, 9) == sorted([(rank, 0.5), ((rank + 2) % 5, 0.5)])
    assert calls == [0] * 5 + [1] * 5
    for rank in range(5):
        assert out_neighbors(turning, rank, 5, 6) == sorted([(rank, 0.5), ((rank + 1) % 5, 0.5)])
    assert calls[10:] == [6] * 5

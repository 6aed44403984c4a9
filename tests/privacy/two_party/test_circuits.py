"""Garbled circuits against NumPy's integers, for all pairs of numbers of five bits."""

from __future__ import annotations

import numpy as np
import pytest

from quorate.privacy.two_party import circuits
from tests.privacy.two_party.parties import Parties

A, B = np.mgrid[-16:16, -16:16]
CASES = {
    "add": (circuits.add, A + B),
    "relu": (lambda gates, a, b: circuits.relu(gates, a), np.maximum(A, 0)),
    "greater": (lambda gates, a, b: circuits.is_greater(gates, a, b)[None], A > B),
    "maximum": (lambda gates, a, b: circuits.maximum(gates, np.stack((a, b), 1)), np.maximum(A, B)),
    "fits": (lambda gates, a, b: circuits.fits(gates, a, 3)[None], (A >= -4) & (A < 4)),
}


def join_bits(bits):
    return sum(bit << place for place, bit in enumerate(bits))


@pytest.mark.parametrize("name", CASES)
def test_a_circuit_computes_what_numpy_does(name):
    circuit, expected = CASES[name]
    assert np.array_equal(join_bits(Parties().compute(circuit, A, B, 5)), expected % 32)


@pytest.mark.parametrize("count", [2, 3, 7, 10])
def test_argmax_is_the_first_of_the_largest(count):
    numbers = np.random.default_rng(count).integers(-4, 4, (count, 200))
    found = Parties().compute(lambda gates, a, b: circuits.argmax(gates, a), numbers, numbers, 3)
    assert np.array_equal(join_bits(found), numbers.argmax(0))

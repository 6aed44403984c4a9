from __future__ import annotations

import numpy as np

from quorate.privacy.two_party.circuits import split_bits
from tests.privacy.two_party.parties import Parties


def test_an_and_gate_has_its_truth_table_and_costs_two_blocks():
    both, left, right = Parties(), np.tile([0, 0, 1, 1], 16), np.tile([0, 1, 0, 1], 16)
    found = both.compute(lambda gates, a, b: gates.conjoin(a, gates.invert(b)), left, right, 1)
    assert np.array_equal(found[0], left & (1 - right))
    assert len(both.seen_by_client[0]) == 64 * (32 + 1)


def test_shares_of_a_word_differ_by_its_value():
    both, numbers = Parties(), np.array([0, 1, 12345, 2**28 - 1, 0])
    masks = both.garbler.share(both.garbler.constant(split_bits(numbers, 28)))
    both.to_client()
    masked = both.evaluator.share(both.evaluator.constant(split_bits(0 * numbers, 28)))
    assert (masked - masks).tolist() == numbers.tolist()
    assert len(set(masks.tolist())) == 5

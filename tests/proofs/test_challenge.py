from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.cli.proof_arguments import detection_probability
from quorate.core.errors import DataError
from quorate.proofs.challenge import draw_challenge, required_segments
from tests.proofs.sample_claim import CLAIM


def test_44_segments_detect_a_tenth_and_459_a_hundredth_with_99_per_cent():
    assert (required_segments(0.99, 0.1), required_segments(0.99, 0.01), required_segments(0.5, 1)) == (44, 459, 1)


@given(detect=st.floats(0.01, 0.999), forged=st.floats(0.001, 0.999))
def test_is_the_smallest_sufficient_number(detect, forged):
    m = required_segments(detect, forged)
    assert 1 - (1 - forged) ** m >= detect - 1e-9
    assert m == 1 or 1 - (1 - forged) ** (m - 1) < detect + 1e-9


@pytest.mark.parametrize("wrong", [(0, 0.1), (1, 0.1), (0.9, 0), (0.9, 1.1)])
def test_invalid_probabilities_are_refused(wrong):
    with pytest.raises(DataError, match="must be between 0 and 1"):
        required_segments(*wrong)


def test_draws_existing_segments_without_replacement_and_at_random():
    assert draw_challenge(CLAIM, 99).parts == [0, 1, 2]
    assert len({tuple(draw_challenge(CLAIM, 1).parts) for _ in range(60)}) == 3
    assert draw_challenge(CLAIM, 2, ends=True).checkpoints[-1] <= 3


def test_the_probability_of_detection_is_that_of_the_hypergeometric_distribution():
    assert detection_probability(3, 10, 0.2) == pytest.approx(1 - math.comb(8, 3) / math.comb(10, 3))
    assert detection_probability(10, 10, 0.01) == 1
    assert detection_probability(0, 10, 0.5) == 0

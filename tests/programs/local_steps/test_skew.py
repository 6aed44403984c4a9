"""The thresholds between different data and noise."""

from __future__ import annotations

import pytest

from quorate.programs.local_steps.skew import can_find_skew, find_skew, is_clear


def test_momentum_must_halve_within_24_steps():
    assert can_find_skew(0.971)
    assert not can_find_skew(0.972)


def test_skew_is_the_correlation_beyond_that_of_the_momentum():
    assert [find_skew(each, 0.2, 0.5, 2) for each in (0.1, 0.7, 1.3)] == pytest.approx([-0.2, 0.6, 1])
    assert find_skew(0.7, 0.19, 0.5, 2) == 0
    assert [find_skew(0.75, 0.9, momentum, 1) for momentum in (0.5, 0.51)] == [0.5, 0]


def test_a_clear_skew_is_above_a_fifth_and_above_its_standard_error():
    assert [is_clear(each, 100, 100) for each in (-0.9, 0.2, 0.21)] == [False, False, True]
    assert [is_clear(each, 3, 2) for each in (0.39, 0.41)] == [False, True]  # 0.8 / sqrt(2 * 2)

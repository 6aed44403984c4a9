from __future__ import annotations

import pytest
import torch

from quorate.programs.scaling.measure import Measured, find_correlation, measure_samples


def test_the_agreements_of_buckets_count_by_their_squared_lengths():
    assert Measured.add_up([torch.tensor([1.0, 2.0]), torch.tensor([2.0, 6.0])], 3) == (3 / 8, 8, 3)
    for square in (0.0, torch.inf, torch.nan):
        assert Measured.add_up([torch.tensor([1.0, square])], 3) == (1, 0, 3)


def test_only_the_directions_and_the_median_length_count():
    rows = torch.tensor([[1.0, 0.0], [2.0, 0.0], [0.0, 1000.0]], dtype=torch.float64)
    assert Measured.add_up([measure_samples(rows, [1, 1, 1], stride=10)])[:2] == pytest.approx((5 / 9, 10 * 2**2))


@pytest.mark.parametrize(
    ("agreement", "fidelity", "correlation"), [(0.7, 1, 0.4), (0.3, 1, 0), (0.7, 0.5, 0.8), (0.7, 0.3, 1)]
)
def test_the_correlation_makes_up_for_the_codecs_error(agreement, fidelity, correlation):
    assert find_correlation(agreement, 2, fidelity) == pytest.approx(correlation)

from __future__ import annotations

import pytest
import torch

from quorate.core.errors import DataError
from quorate.core.prng import Rand
from quorate.privacy.leakage.roc import area_under_curve, clopper_pearson, true_positive_rate


def test_rates_equal_their_definition():
    members, others = torch.tensor([0.9, 0.8, 0.3, 0.1]), torch.tensor([0.85, 0.4, 0.2, 0.05])
    assert true_positive_rate(members, others, 0.01).value == 0.25
    assert true_positive_rate(members, others, 0.25).value == 0.5
    assert true_positive_rate(members, others, 0.5).value == 0.75
    assert area_under_curve(members, others).value == (4 + 3 + 2 + 1) / 16


def test_scores_without_information_are_no_better_than_chance():
    same = torch.zeros(50)
    assert true_positive_rate(same, same, 0.01).value == 0
    assert area_under_curve(same, same).value == 0.5


@pytest.mark.integration
def test_intervals_cover_the_true_values():
    """Of a shift by 1 of a normal distribution, in 200 experiments."""
    normal, generator = torch.distributions.Normal(0.0, 1.0), Rand(0).generator()
    true_rate = float(normal.cdf(1 - normal.icdf(torch.tensor(0.95))))
    true_area = float(normal.cdf(torch.tensor(0.5**0.5)))
    covered = []
    for _ in range(200):
        members, others = torch.randn(300, generator=generator) + 1, torch.randn(400, generator=generator)
        rate, area = true_positive_rate(members, others, 0.05), area_under_curve(members, others)
        covered.append([rate.low <= true_rate <= rate.high, area.low <= true_area <= area.high])
    assert (torch.tensor(covered).double().mean(0) >= 0.92).all()


def test_few_non_members_give_an_uninformative_interval():
    scores = torch.arange(100.0)
    assert true_positive_rate(scores + 100, scores, 0.001) == (1.0, 0.0, 1.0)


def test_an_exact_interval_has_its_textbook_value():
    assert clopper_pearson(0, 10) == pytest.approx((0.0, 0.0, 0.3085), abs=1e-4)
    assert clopper_pearson(5, 10) == pytest.approx((0.5, 0.1871, 0.8129), abs=1e-4)


@pytest.mark.parametrize("measure", [area_under_curve, lambda a, b: true_positive_rate(a, b, 0.1)])
def test_undefined_scores_are_refused(measure):
    with pytest.raises(DataError, match="but got 0 and 3"):
        measure(torch.zeros(0), torch.zeros(3))
    with pytest.raises(DataError, match="NaN"):
        measure(torch.tensor([1.0, float("nan")]), torch.zeros(3))

"""The decimals of a sum don't show the few people who have finer values than all others."""

import numpy as np
import pytest

from tests.statistics.screening.wards import ROWS, Wards


def make_wards(finer):
    wards = Wards()
    wards.age = wards.age.clip(45, 75).round(1)
    wards.dose = wards.dose.clip(3, 7)
    wards.age[:finer] = 63.75
    return wards


@pytest.mark.integration
@pytest.mark.parametrize("finer", [2, 3])
def test_fewer_than_min_pair_finer_values_need_approval_and_are_not_rounded(finer):
    wards = make_wards(finer)
    assert wards.screen().recoding.has_true_values == (finer == 2)
    mean = next(row.cells[0].mean for row in wards.describe().rows if row.variable == "age")
    assert mean * ROWS == pytest.approx(wards.age.sum(), abs=1e-6)


@pytest.mark.integration
@pytest.mark.parametrize("left_out", [0, 1])
def test_verdict_does_not_tell_whether_a_filter_keeps_the_person(left_out):
    wards = make_wards(1)
    wards.is_selected = np.arange(ROWS) != left_out
    assert wards.screen().recoding.has_true_values

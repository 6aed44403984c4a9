"""The decimals of a sum don't show the few people who have finer values than all others."""

import numpy as np
import pytest

from quorate._disclosure.screening.decimals import round_records
from quorate.tasks.records import Records
from tests.statistics.screening.wards import ROWS, Wards


def make_wards(finer):
    wards = Wards()
    wards.age = wards.age.round(1)
    wards.age[:finer] = 63.75
    return wards


@pytest.mark.parametrize(("finer", "used"), [(2, 63.8), (3, 63.75)])
def test_fewer_than_min_pair_finer_values_are_rounded_with_a_warning(finer, used):
    wards = make_wards(finer)
    assert ("`age` is rounded to steps of 0.1" in " ".join(wards.screen().warnings)) == (finer == 2)
    mean = next(row.cells[0].mean for row in wards.describe().rows if row.variable == "age")
    assert mean * ROWS == pytest.approx(wards.age[finer:].sum() + finer * used, abs=1e-6)


@pytest.mark.parametrize("left_out", [0, 1])
def test_rounding_does_not_tell_whether_a_filter_keeps_the_person(left_out):
    wards = make_wards(1)
    wards.is_selected = np.arange(ROWS) != left_out
    assert wards.screen().recoding.decimals[0] == 1


def test_values_go_to_the_nearest_step_but_not_to_zero_or_to_their_entry():
    values = np.array([0.2, 3.2, 3.2])
    rows = np.arange(3)
    rounded = round_records(Records(-values[:, None], values, values, rows, rows, entry=np.array([0, 2, 3])), (0, 0, 0))
    assert rounded.values[:, 0].tolist() == [-1, -3, -3]
    assert rounded.time.tolist() == [1, 3, 4]

"""Stand-ins for columns hide a few people, and keep the quartiles that NumPy finds."""

import numpy as np
import pytest

from quorate.tasks.data_gate.stand_ins import MISSING, RARE, StandIns

STAND_INS = StandIns(np.arange(300), 5, "secret")


@pytest.mark.parametrize("distribution", ["normal", "lognormal", "poisson"])
def test_quartiles_stay_and_no_count_is_small(distribution):
    numbers = getattr(np.random.default_rng(0), distribution)(20, size=300).astype(float)
    found = STAND_INS.coarsen_numbers("x", numbers)
    expected = np.quantile(numbers, [0.25, 0.5, 0.75])
    assert np.quantile(found, [0.25, 0.5, 0.75]) == pytest.approx(expected, abs=0.25 * np.ptp(expected))
    assert np.unique(found, return_counts=True)[1].min() >= 5


def test_values_of_four_outliers_change_nothing():
    ages = np.sort(np.random.default_rng(0).uniform(30, 85, 300))
    with_old = np.append(ages[:-4], [97, 98, 99, 120])
    assert np.array_equal(STAND_INS.coarsen_numbers("age", ages), STAND_INS.coarsen_numbers("age", with_old))


@pytest.mark.parametrize("value", [-1.0, 1.0, np.nan])
@pytest.mark.parametrize(("rows_per_person", "rows", "values"), [(1, 4, 1), (1, 5, 2), (3, 12, 1), (3, 13, 2)])
def test_value_shows_from_five_people_on(value, rows_per_person, rows, values):
    numbers = np.zeros(300)
    numbers[:rows] = value
    stand_ins = StandIns(np.arange(300) // rows_per_person, 5, "secret")
    assert len(np.unique(stand_ins.coarsen_numbers("x", numbers))) == values


@pytest.mark.parametrize(("odd", "shown"), [([2, MISSING], {1}), ([2, 3, 4, 5, 6], {1, RARE})])
def test_rare_categories_show_only_together(odd, shown):
    codes = np.array(odd + [1] * (300 - len(odd)))
    assert set(STAND_INS.coarsen_codes("job", codes).tolist()) == shown

"""Combinations of columns that rest on a few people of one site."""

import numpy as np
import pytest

from quorate.core.errors import DataError
from quorate.tasks.formula.parsing import parse_formula
from tests.statistics.screening.wards import ROWS, Wards

FORMULA = parse_formula("died ~ age + job * dose")


@pytest.fixture
def wards():
    """Of the first site's clerks, only rows 0 and 24 have no dose."""
    wards = Wards()
    rows = np.arange(ROWS)
    wards.job = rows // 2 % 4.0
    wards.dose = rows % 2.0
    wards.dose[48::24] = 1
    wards.died = rows // 8 % 2.0
    return wards


@pytest.mark.integration
def test_the_interaction_is_fitted(wards):
    assert not wards.screen(formula=FORMULA).warnings


@pytest.mark.integration
def test_it_is_refused_if_the_server_can_read_each_sites_sums(wards):
    with pytest.raises(DataError, match="single out"):
        wards.screen(formula=FORMULA, program={"site_effects": True})


@pytest.mark.integration
def test_it_is_refused_if_it_singles_out_somebody_else(wards):
    wards.age = 50 + wards.job + 20 * wards.dose * (wards.job == 2)
    wards.age[3] += 1
    with pytest.raises(DataError, match="single out"):
        wards.screen(formula=FORMULA)


@pytest.mark.integration
@pytest.mark.parametrize(("people", "noise", "is_found"), [(2, 1e-3, True), (3, 1e-3, False), (3, 0, True)])
def test_three_people_are_singled_out_only_by_an_exact_combination(people, noise, is_found):
    wards = Wards()
    wards.age = wards.age.clip(45, 75)
    wards.dose = wards.age + noise * wards.dose
    wards.dose[: 3 * people : 3] += 1
    wards.dose = wards.dose / 10 - 1
    recoding = wards.screen().recoding
    assert recoding.has_true_values == is_found
    assert recoding.is_dropped(2) == (noise == 0)

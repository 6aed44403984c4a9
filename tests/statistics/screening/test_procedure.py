"""What a screening merges and drops, and the estimates that follow, against statsmodels."""

from dataclasses import replace

import numpy as np
import pytest
import statsmodels.api as sm

from quorate.core.errors import DataError
from quorate.statistics import Disclosure
from quorate.statistics.regression.weights import compute_parameters
from quorate.statistics.screening.remedies import Remedies
from tests.statistics.screening.wards import PILOT, ROWS, RULES, Wards

MODES = {
    "sealed": {},
    "unmasked": {"masked": False, "rules": replace(RULES, min_sites=1)},
    "no rules": {"rules": Disclosure()},
}


@pytest.fixture
def wards():
    return Wards()


def assert_estimates(wards, *columns):
    expected = sm.Logit(wards.died, np.column_stack([np.ones(ROWS), *columns])).fit(disp=0)
    found = [(each.estimate, each.std_error) for each in wards.summarize().coefficients if each.estimate is not None]
    np.testing.assert_allclose(found, np.column_stack([expected.params, expected.bse]), rtol=1e-6)


def test_a_category_that_is_small_at_each_site_but_not_at_all_is_kept(wards):
    wards.set_pilots(np.arange(10))
    wards.died[:10] = np.arange(10) % 2
    assert not wards.screen().warnings
    assert_estimates(wards, wards.age, wards.job[:, None] == [1, 2, 3], wards.dose)


@pytest.mark.integration
@pytest.mark.parametrize("mode", MODES)
def test_a_rare_category_is_merged_in_the_model_the_table_and_the_predictions(wards, mode):
    wards.set_pilots([0])
    (warning,) = wards.screen(**MODES[mode]).warnings
    assert "`job[nurse]` includes `pilot`" in warning
    assert "`min_cell`" in warning
    assert_estimates(wards, wards.age, wards.job == 1, wards.job >= 2, wards.dose)
    counts = {row.category: row.cells[0].count for row in wards.describe().rows if row.variable == "job"}
    assert list(counts) == ["clerk", "farmer", "nurse or pilot"]
    assert counts["nurse or pilot"] == (wards.job >= 2).sum()
    weights = compute_parameters(wards.fit().model, [1, 5, 1])[7:14]
    assert weights[1 + PILOT] == weights[PILOT] != 0


@pytest.mark.integration
def test_no_pilot_and_one_pilot_give_the_same_verdicts():
    found = []
    for rows in ([], [0]):
        wards = Wards()
        wards.set_pilots(rows)
        screening = wards.screen()
        found.append((screening.recoding, screening.warnings, wards.summarize().warnings))
    assert found[0] == found[1]


def test_the_rows_of_one_person_count_once(wards):
    wards.set_pilots(np.arange(30))
    wards.person[:30] = np.arange(30) % 3
    assert wards.screen().recoding.is_merged(1, PILOT)


@pytest.mark.integration
@pytest.mark.parametrize("mode", MODES)
def test_a_category_with_two_deaths_is_merged(wards, mode):
    pilots = np.arange(30)
    wards.set_pilots(pilots)
    wards.died[pilots] = np.arange(len(pilots)) < 2
    assert wards.screen(**MODES[mode]).recoding.levels[1][:4] == (0, 1, 2, 2)


def is_first(count):
    return np.arange(ROWS) < count


DOSES = {
    "one person has a dose": (lambda wards: 7.0 * is_first(1), "min_cell"),
    "one dose is above and one below": (lambda wards: 2.0 * is_first(1) - is_first(2), "min_cell"),
    "one dose is huge": (lambda wards: wards.dose + 1e6 * is_first(1), "max_leverage"),
    "it is the age but for one person": (lambda wards: wards.age + 0.01 * is_first(1), "max_leverage"),
    "it is the age but for three": (lambda wards: wards.age + is_first(9) * (wards.site == 0), "max_leverage"),
    "one person has a third value": (lambda wards: np.arange(ROWS) % 2 + 2.0 * is_first(1), "min_pair"),
    "it is constant at each site": (lambda wards: wards.site**2.0, "site_sums"),
    "one site gives doses": (lambda wards: wards.dose * (wards.site == 0), "site_sums"),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", DOSES)
def test_a_number_that_singles_out_people_or_sites_is_dropped_with_its_rule(wards, case):
    make_doses, rule = DOSES[case]
    wards.dose = make_doses(wards)
    (warning,) = wards.screen().warnings
    assert warning.startswith("`dose` is left out")
    assert f"`{rule}`" in warning
    assert_estimates(wards, wards.age, wards.job[:, None] == [1, 2, 3])
    assert "dose" not in [row.variable for row in wards.describe().rows]


@pytest.mark.integration
@pytest.mark.parametrize("case", DOSES)
def test_an_operator_can_allow_each_of_these(wards, case):
    wards.dose = DOSES[case][0](wards)
    assert not wards.screen(Disclosure(min_cell=1, has_rules=True), min_cell=1).warnings


@pytest.mark.integration
@pytest.mark.parametrize("keeps_first", [False, True])
def test_a_verdict_does_not_tell_whether_a_filter_has_kept_an_outlier(wards, keeps_first):
    wards.dose[0] = 1e4
    wards.is_selected = np.append(keeps_first, is_first(200)[1:])
    assert wards.screen().recoding.has_true_values


@pytest.mark.integration
def test_no_single_verdict_tells_whether_a_filter_has_kept_the_one_person_with_a_dose(monkeypatch):
    verdicts = []
    apply = Remedies.apply

    def record(self, stage, failed):
        verdicts[-1].append({name: each.tolist() for name, each in failed.items()})
        apply(self, stage, failed)

    monkeypatch.setattr(Remedies, "apply", record)
    for keeps_first in (False, True):
        verdicts.append([])
        wards = Wards()
        wards.dose = 7.0 * is_first(1)
        wards.is_selected = np.append(keeps_first, is_first(200)[1:])
        wards.screen()
    assert verdicts[0] == verdicts[1] != []


@pytest.mark.integration
@pytest.mark.parametrize(("people", "is_merged"), [(0, False), (1, True), (3, False)])
def test_a_pair_of_categories_is_empty_or_has_three_people(wards, people, is_merged):
    pilots = np.arange(30)
    wards.set_pilots(pilots)
    wards.dose = np.arange(ROWS) % 2.0
    wards.dose[pilots] = np.arange(len(pilots)) < people
    assert wards.screen().recoding.is_merged(1, PILOT) == is_merged


@pytest.mark.integration
@pytest.mark.parametrize(("pilots", "has_folds"), [(12, False), (60, True)])
def test_folds_are_left_out_if_a_category_is_small_in_one(wards, pilots, has_folds):
    wards.set_pilots(np.arange(pilots))
    wards.died[:12] = np.arange(12) % 2
    assert wards.screen(folds=5).recoding.has_folds == has_folds
    products = wards.fit().moments["products"]
    assert (products != products[0]).any() == has_folds


@pytest.mark.integration
@pytest.mark.parametrize(
    ("mode", "missing", "rows"), [("sealed", 30, 210), ("no rules", 2, 238), ("no rules", 30, 240)]
)
def test_the_table_minus_the_regression_leaves_no_small_group(wards, mode, missing, rows):
    wards.age[:missing] = np.nan
    wards.screen(**MODES[mode])
    assert wards.describe().rows[0].cells[0].count == rows


@pytest.mark.integration
def test_the_strictest_limit_applies(wards):
    wards.screen(replace(RULES, min_cell=8), min_cell=1)
    assert wards.describe().min_cell == 8


def test_three_events_are_refused(wards):
    wards.died = is_first(3).astype(float)
    with pytest.raises(DataError, match="`min_cell`"):
        wards.screen()


def test_a_small_site_has_no_effect_and_no_warning_that_states_its_outcomes(wards):
    wards.site = np.where(is_first(3), 2, np.arange(ROWS) % 2)
    wards.died[:3] = 1
    wards.screen(Disclosure(), program={"site_effects": True})
    found = wards.summarize()
    assert {each.note for each in found.coefficients if each.variable in ("", "site")} == {"withheld"}
    assert not [each for each in found.warnings if "site[" in each or "separation" in each]


def test_without_rules_no_published_mean_includes_an_extreme_person(wards):
    wards.dose[0] = 1e4
    wards.screen(Disclosure())
    table = wards.describe()
    (row,) = [each for each in table.rows if each.variable == "dose"]
    assert [column.site for column, cell in zip(table.columns, row.cells, strict=True) if cell.std] == [1, 2]

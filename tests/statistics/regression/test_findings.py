"""What goes wrong in a regression is reported, and the other estimates stay right."""

import numpy as np
import pytest

from tests.statistics.regression.studies import FAMILIES, assert_equal_fits, column, notes, simulate

pytestmark = pytest.mark.integration


def find_warning(regression, start):
    (found,) = [each for each in regression.warnings if each.startswith(start)]
    return found


@pytest.mark.parametrize("family", FAMILIES[1:])
def test_a_category_without_events_has_no_estimate_and_the_others_are_those_of_the_remaining_rows(family):
    table = simulate(family)
    is_c = table.columns["ward"] == 2
    table.y[is_c] = 0
    found = table.regress(robust=False)
    assert notes(found) == {"ward[c]": "separation"}
    assert "No row with `ward[c]` has an event" in find_warning(found, "Quasi-complete separation")
    assert_equal_fits(found, table.by_statsmodels(table.matrix()[:, :3], ~is_c, is_robust=False))


def test_a_separated_reference_leaves_no_estimate_of_its_column():
    table = simulate("logistic")
    table.y[table.columns["ward"] == 0] = 1
    found = table.regress()
    assert set(notes(found)) == {"(intercept)", "ward[b]", "ward[c]"}
    assert "Every row with `ward[a]`, the reference, has" in find_warning(found, "Quasi")


def test_a_number_that_separates_all_rows_but_tied_ones_is_named():
    table = simulate("logistic")
    year = table.columns["year"]
    table.y = np.where(year == 2017, np.arange(400) % 2, year > 2017)
    assert set(notes(table.regress())) == {"(intercept)", "year"}


def test_complete_separation_gives_no_estimates_unless_there_is_a_penalty():
    table = simulate("logistic")
    table.y = (table.columns["age"] > 58).astype(float)
    found = table.regress()
    assert not found.converged
    assert len(notes(found)) == 5
    assert "mainly `age`, determine" in find_warning(found, "Complete separation")
    assert not notes(table.regress(ridge=1.0))


def test_an_extreme_value_is_no_separation():
    table = simulate("logistic")
    table.columns["age"][np.argmax(table.y)] = 999_999
    assert not notes(table.regress())


@pytest.mark.parametrize("family", FAMILIES)
def test_aliased_and_constant_columns_are_named_and_left_out(family):
    table = simulate(family)
    table.columns |= {"born": table.columns["year"] - table.columns["age"], "dose": np.full(400, 0.1)}
    found = table.regress()
    assert notes(found) == {"born": "collinear with other terms", "dose": "constant"}
    assert "`born` is a linear combination of" in find_warning(found, "Collinearity")
    assert "`age`, `year`" in find_warning(found, "Collinearity")
    assert_equal_fits(found, table.by_statsmodels())


def test_a_column_that_only_tells_the_site_has_no_estimate_in_a_stratified_model():
    table = simulate("cox")
    table.columns["beds"] = 100.0 + 17 * table.site
    assert notes(table.regress()) == {"beds": "constant within each site"}


def test_empty_and_joined_categories_are_reported():
    table = simulate("linear")
    table.categories = {"ward": ("a", "b", "c", "d")}
    table.columns["ward"] = np.array([1.0, 2.0, 4.0])[table.columns["ward"].astype(int)]
    found = table.regress()
    assert [(each.term, each.reference, each.note) for each in found.coefficients[3:]] == [
        ("ward[c]", "b", ""),
        ("ward[d]", "b", "no complete row"),
        ("ward[(other)]", "b", ""),
    ]
    assert "the reference is `ward[b]`" in find_warning(found, "No complete row has `ward[a]`")
    assert find_warning(found, "`ward[(other)]` joins")
    np.testing.assert_allclose(column(found, "estimate"), simulate("linear").by_statsmodels().params)


def test_missing_values_are_counted_by_column_and_small_counts_are_suppressed():
    table = simulate("logistic")
    table.columns["age"][table.site == 1] = np.nan
    table.columns["ward"][[0, 3]] = np.nan
    found = table.regress()
    assert (found.rows, found.incomplete_rows) == (265, 135)
    assert "`age` in 133, `ward` in fewer than 5 rows" in find_warning(found, "Only complete rows")
    assert find_warning(found, "Site `south` has no complete row")
    assert_equal_fits(found, table.by_statsmodels(rows=(table.site != 1) & ~np.isnan(table.columns["ward"])))


def test_a_fit_that_has_not_converged_gives_no_estimates():
    found = simulate("cox").regress(max_rounds=3)
    assert (found.converged, found.iterations, set(notes(found).values())) == (False, 3, {"not converged"})
    assert find_warning(found, "The fit has not converged in 3 rounds")


def test_few_events_are_reported():
    assert "for 4 terms" in find_warning(simulate("logistic", rows=60).regress(), "There are")


def test_an_exact_fit_has_no_standard_errors():
    table = simulate("linear")
    table.y = 2 * table.columns["age"]
    found = table.regress()
    assert found.coefficients[1].estimate == pytest.approx(2)
    assert set(column(found, "std_error")) == {None}
    assert find_warning(found, "No standard errors")

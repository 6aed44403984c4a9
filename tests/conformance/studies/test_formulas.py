"""Cuts, polynomials, knots and large codes, from the sites' screening to an exported model."""

import numpy as np
import pandas as pd
import pytest

import quorate
from tests.conformance.studies import ways
from tests.conformance.studies.generated import make_rows
from tests.sites.disclosure.federation import Federation

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore::quorate.core.errors.QuorateWarning")]


def test_fit_and_predictions_equal_least_squares(tmp_path):
    rand = np.random.default_rng(0)
    rows = pd.DataFrame({"x": rand.integers(55, 70, 200) / 10, "z": rand.normal(60, 9, 200), "site": 0})
    rows["code"] = rand.choice([44054006, 44054007, 44054008], 200)
    rows["y"] = rand.normal(size=200)
    formula = "y ~ cut(x, c(-Inf, 6.1, 6.4, Inf), right=FALSE) + poly(z, 3) + I(code == 44054007)"
    terms = ways.simulate(tmp_path, rows, {"task": {"formula": formula}}).regression.coefficients
    cut = pd.get_dummies(pd.cut(rows.x, [0, 6.1, 6.4, 9], right=False), drop_first=True)
    x = np.column_stack([np.ones(200), cut, rows.z, rows.z**2, rows.z**3, rows.code == 44054007])
    expected = np.linalg.lstsq(x, rows.y, rcond=None)[0]
    assert [each.estimate for each in terms] == pytest.approx(expected, rel=1e-6)
    assert (terms[1].term, terms[1].reference) == ("cut(x)[6.1,6.4)", "[-Inf,6.1)")
    (tmp_path / "site-0" / "table.csv").rename(tmp_path / "new.csv")
    found = quorate.load(tmp_path / "run").predict(tmp_path / "new.csv")
    np.testing.assert_allclose(found["prediction"], x @ expected, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("people", [4, 5])
def test_min_cell_people_must_lie_beyond_an_outer_knot(people, tmp_path):
    rows = make_rows(0, "logistic", [150] * 3)
    rows["age"] = rows.age.clip(upper=84)
    rows.loc[: people - 1, "age"] = 86
    recipe = {"task": {"formula": "y ~ rcs(age, [45, 60, 85])"}}
    outcome = ways.offer(Federation(tmp_path, ways.list_tables(rows)), rows, recipe)
    assert (outcome.state == "finished") == (people == 5), outcome.why
    assert ("beyond an outer knot" in outcome.why) == (people == 4)


@pytest.mark.slow
def test_one_undefined_value_counts_as_missing_at_a_site_with_rules(tmp_path):
    rows = make_rows(0, "logistic", [150] * 3)
    rows.loc[0, "creatinine"] = 0
    recipe = {"task": {"formula": "y ~ log(creatinine) + cut(age, c(-Inf, 55, 65, Inf)) * sex"}}
    found = ways.attend(tmp_path, rows, recipe).regression.coefficients
    expected = ways.simulate(tmp_path, rows[1:], recipe).regression.coefficients
    assert [each.estimate for each in found] == pytest.approx([each.estimate for each in expected], rel=1e-6)

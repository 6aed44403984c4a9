"""A recoding travels with each query, changes a site's rows, and is explained in the results."""

import hashlib
from dataclasses import replace

import numpy as np
import pytest

from quorate.core.prng import Rand
from quorate.core.settings import StudySettings
from quorate.sites.disclosure.overlaps.plans import describe_coding
from quorate.statistics import Site, cohort, run_locally
from quorate.statistics.disclosure.answers.cells import mark_finer
from quorate.statistics.disclosure.screening.scope import Scope
from quorate.statistics.inputs.design import RegressionSettings, build_design
from quorate.statistics.inputs.models import Models
from quorate.statistics.inputs.recoding import Recoding, asks_for_true_values, count_numbers
from quorate.statistics.regression.site_sums import NewtonSums
from quorate.statistics.regression.summary import _describe_changes
from quorate.statistics.screening import notes
from quorate.statistics.screening.procedure import Screening
from quorate.tasks.formula.parsing import parse_formula
from quorate.tasks.records import Records, Schema, Variable
from tests.disclosure.poisson_site import AT_ZERO, COUNTS, POISSON, make_site
from tests.statistics.screening.wards import RULES

PREDICTORS = (Variable("age", center=60), Variable("job", ("a", "b", "c")), Variable("sex", ("f", "m")))
SCHEMA = Schema(PREDICTORS, Variable("died", ("no", "yes")), event=1)
PLAIN = Recoding.begin(SCHEMA, RULES)
APPROVED = replace(PLAIN, has_true_values=True)
ROWS = Records(np.array([[41.0, 2, 0], [np.nan, 1, 1]]), np.zeros(2), np.ones(2), np.arange(2), np.arange(2))
SITE = Site(0, ROWS.select([0]), ROWS.select([1, 0]), Rand(0), RULES)


def make_design(formula=None, **changes):
    schema = replace(SCHEMA, _formula=formula and parse_formula(formula), **changes)
    return build_design(schema, RegressionSettings(), 3)


@pytest.mark.parametrize("recoding", [PLAIN, APPROVED, replace(APPROVED.merge(1, 2, 0), min_pair=2, has_folds=False)])
def test_a_query_carries_the_whole_recoding(recoding):
    numbers = recoding.encode()
    assert len(numbers) == count_numbers(SCHEMA)
    assert Recoding.decode(SCHEMA, numbers) == recoding
    assert asks_for_true_values({"other": np.array([9]), "screened.recoding": numbers}) == recoding.has_true_values
    assert not asks_for_true_values({})


def test_only_true_values_change_the_digest_of_version_0_6():
    fields = (PLAIN.levels, True, 5, 3, 3, True, True, False, (6,) * 5, (False,) * 7)
    assert PLAIN.compute_digest() == hashlib.sha256(repr(fields).encode()).digest()
    assert APPROVED.compute_digest() != PLAIN.compute_digest()


def test_training_and_test_rows_are_recoded():
    site = PLAIN.drop(0).merge(1, 2, 0).apply(SCHEMA, SITE)
    np.testing.assert_equal(site.train.values, [[60, 0, 0]])
    np.testing.assert_equal(site.test.values, [[np.nan, 1, 1], [60, 0, 0]])
    assert PLAIN.apply(SCHEMA, site).original is SITE


def test_the_stricter_min_cell_holds():
    for asked, expected in ((2, 5), (8, 8)):
        assert replace(PLAIN, min_cell=asked).apply(SCHEMA, SITE).disclosure == replace(RULES, min_cell=expected)


def test_true_values_allow_any_leverage_short_of_1():
    assert 0.999999 < APPROVED.apply(SCHEMA, SITE).disclosure.max_leverage < 1


def test_decimals_are_marked_for_each_predictor_the_target_and_the_time():
    rows = replace(
        SITE.train, values=np.array([[0, -63.75, 1e6 * (0.1 + 0.2)]]), target=np.array([0.5]), time=np.array([1e-5])
    )
    assert mark_finer(rows).reshape(5, 6).sum(axis=1).tolist() == [0, 2, 0, 1, 5]


def test_a_plan_describes_its_coding_in_the_words_of_version_0_6():
    found = describe_coding(replace(SCHEMA, time=Variable("days")), PLAIN.drop(1))
    assert found["the coding of `age`"] == found["the coding of `days`"] == "number with 6 decimals"
    assert found["the coding of `job`"] == "dropped"
    assert found["the coding of `sex`"] == "[['f'], ['m']] with 6 decimals"


@pytest.mark.parametrize(
    ("recoding", "formula", "phrases"),
    [
        (None, None, []),
        (PLAIN, None, []),
        (PLAIN.drop(2).merge(1, 2, 0), None, ["`job` were merged", "`sex` was left out"]),
        (PLAIN.drop(2).drop(0), "died ~ age + job", ["`age` was left out"]),
        (PLAIN.merge(1, 3, 0), None, ["too rare to be named"]),
    ],
)
def test_the_method_names_each_change_of_the_models_columns(recoding, formula, phrases):
    sentences = _describe_changes(replace(make_design(formula), recoding=recoding))
    for phrase, sentence in zip(phrases, sentences, strict=True):
        assert phrase in sentence


@pytest.mark.parametrize("has_true_values", [False, True])
def test_only_with_true_values_pearsons_statistic_is_exact(has_true_values):
    site = make_site()
    site.train.time[0] = 1e-6  # one event, whose squared residual is 1e6
    recoding = replace(Recoding.begin(COUNTS, RULES), has_true_values=has_true_values)
    (pearson,) = NewtonSums(POISSON, Models()).compute(recoding.apply(COUNTS, site), AT_ZERO).summed["pearson"]
    assert (pearson == pytest.approx(1e6, rel=1e-4)) == has_true_values
    assert replace(POISSON, recoding=recoding)._limits_residuals != has_true_values


@pytest.mark.parametrize("medians", [False, True])
@pytest.mark.parametrize("has_old_sites", [False, True])
def test_medians_with_sites_of_0_6_are_called_approximate(monkeypatch, medians, has_old_sites):
    def describe(schema, settings, *_, **__):
        yield from ()

    monkeypatch.setattr(cohort, "describe", describe)
    monkeypatch.setattr(notes, "relabel_description", lambda found, *others: others[-1])
    screening = Screening(Scope(SCHEMA, 3), PLAIN, has_old_sites=has_old_sites)
    warnings = run_locally(screening.describe_cohort(StudySettings(medians=medians)), [], [])
    assert (notes.GROUPED_MEDIANS in warnings) == (medians and has_old_sites)


def test_residuals_are_limited_only_for_counts_at_sites_with_a_min_cell():
    for recoding in (None, replace(PLAIN, has_rules=False), replace(PLAIN, min_cell=1)):
        assert not replace(POISSON, recoding=recoding)._limits_residuals
    assert not replace(make_design(), recoding=PLAIN)._limits_residuals

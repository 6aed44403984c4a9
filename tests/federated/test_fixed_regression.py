"""The predictions with which a site scores a fitted regression."""

from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from scipy import special

from quorate.core.prng import Rand
from quorate.federated.fixed_model import _FixedModel, find_scored_outcome
from quorate.statistics import Site
from quorate.tasks.formula.parsing import parse_formula
from quorate.tasks.records import Records, Schema, Variable

LOGISTIC = Schema((Variable("dose"),), Variable("died", ("no", "yes")), event=1, _scored_family="logistic")
COX = replace(LOGISTIC, time=Variable("days"), _scored_family="cox")
LINEAR = Schema(
    (Variable("dose"),), Variable("cost"), _formula=parse_formula("log(cost) ~ dose"), _scored_family="linear"
)


def predict(schema, model, target=(0, 1, 1, 0, 1)):
    """Return the scored rows and the predictions of a model of the dose, whose only parameter is 0.5."""
    doses = np.array([[3], [np.nan], [1], [3], [2]])
    rows = Records(doses, np.array(target, dtype=float), np.ones(5), np.arange(5), np.arange(5))
    site = Site(0, rows.select(np.arange(0)), rows, Rand(0), predict=lambda weight, given: model(given.values @ weight))
    return _FixedModel(SimpleNamespace(initial=lambda: torch.tensor([0.5])), schema).predict(site, {})


def test_a_logistic_regression_gives_the_probabilities_of_complete_rows():
    rows, predicted = predict(LOGISTIC, np.positive)
    assert rows.position.tolist() == [0, 2, 3, 4]
    assert predicted == pytest.approx(special.expit([1.5, 0.5, 1.5, 1]))


def test_a_linear_regression_is_scored_on_the_scale_of_its_formula():
    rows, predicted = predict(LINEAR, lambda eta: eta[:, None], target=[2, 3, 5, 7, 11])
    assert rows.target == pytest.approx(np.log([2, 5, 7, 11]))
    assert predicted.tolist() == [1.5, 0.5, 1.5, 1]


def test_equal_rows_tie_although_rounding_depends_on_their_place():
    _, predicted = predict(COX, lambda eta: eta + 1e-9 * np.arange(len(eta)))
    assert predicted[0] == predicted[2]


def test_a_hazard_that_overflows_is_finite_and_ranks_highest():
    _, predicted = predict(COX, lambda eta: np.where(eta == 1, np.inf, eta))
    assert predicted.tolist() == [1.5, 0.5, 1.5, np.finfo(float).max]


def test_only_a_regression_with_times_is_scored_as_survival():
    schemas = (LINEAR, LOGISTIC, COX, replace(COX, _scored_family=None))
    assert [find_scored_outcome(each)[1] for each in schemas] == ["number", "binary", "survival", "binary"]

"""Simulated studies of several sites whose true performance is known, and their evaluation within one process."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
from scipy import special

from quorate.core.prng import Rand
from quorate.statistics import Arrays, Disclosure, Procedure, Shapes, Site, run_locally
from quorate.statistics.evaluation import Design, Outcome, build_statistics, evaluate, evaluate_gains
from quorate.statistics.results import Validation
from quorate.tasks.records import Floats, Integers, Records, Schema, Variable

SHIFTS = (-0.25, 0.0, 0.25)
"""The mean of the predictor at each site."""
NO_LIMITS = Disclosure(1, 1)
_CORRELATION = 0.6  # of the predictor and of the noise, between rows of one person


class Sample(NamedTuple):
    """A site's rows, with the predictions of the federated model and of the site's own."""

    target: Floats
    predicted: Floats
    own: Floats | None = None
    person: Integers | None = None
    time: Floats | None = None


@dataclass(frozen=True)
class _Given:
    """A predictor that looks its predictions up."""

    samples: Sequence[Sample]
    field: str

    @property
    def argument_shapes(self) -> Shapes:
        return {}

    def predict(self, site: Site, arguments: Arrays) -> tuple[Records, Floats]:
        return site.test, getattr(self.samples[site.number], self.field)


def make_records(sample: Sample, values: Floats | None = None) -> Records:
    """Return the records of a sample, with these predictors (n, p) or none."""
    n = len(sample.target)
    time = np.full(n, np.nan) if sample.time is None else sample.time
    person = np.arange(n) if sample.person is None else sample.person
    values = np.empty((n, 0)) if values is None else values
    return Records(values, sample.target.astype(np.float64), time, person, np.arange(n))


def make_schema(outcome: Outcome, has_groups: bool = False) -> Schema:
    """Return the schema of a study without predictors."""
    categories = {"binary": ("no", "yes"), "survival": ("no", "yes"), "classes": ("a", "b", "c")}.get(outcome, ())
    time = Variable("days") if outcome == "survival" else None
    return Schema((), Variable("y", categories), 1 if len(categories) == 2 else None, time, has_groups)


def evaluate_samples(
    samples: Sequence[Sample],
    outcome: Outcome = "binary",
    limits: Disclosure = NO_LIMITS,
    design: Design = "held_out",
    queries: list[str] | None = None,
    **settings: Any,
) -> Validation:
    """Evaluate the predictions of one sample for each site, and their gains if they have those of own models.

    Args:
        queries: Receives the name of each query.
        settings: Further arguments of `evaluate`.
    """
    schema = make_schema(outcome, samples[0].person is not None)
    baseline = None if samples[0].own is None else _Given(samples, "own")
    statistics = build_statistics("test", schema, _Given(samples, "predicted"), outcome=outcome, baseline=baseline)
    records = [make_records(each) for each in samples]
    sites = [Site(number, each, each, Rand(0), limits) for number, each in enumerate(records)]
    procedure = evaluate("test", {}, design, schema=schema, outcome=outcome, **settings)
    found = run_locally(_list_queries(procedure, [] if queries is None else queries), statistics, sites)
    return found if baseline is None else run_locally(evaluate_gains("test", {}, found, outcome), statistics, sites)


def _list_queries(procedure: Procedure[Validation], names: list[str]) -> Procedure[Validation]:
    try:
        query = next(procedure)
        while True:
            names.append(query.statistic)
            query = procedure.send((yield query))
    except StopIteration as end:
        result: Validation = end.value
        return result


def draw_sample(rng: np.random.Generator, outcome: Outcome, people: int, shift: float, repeated: bool) -> Sample:
    """Draw a site's rows. The distribution of a single row is the same whether or not people have one to five.

    The federated model knows the predictor but is miscalibrated, and the site's own one sees it with noise.
    """
    person = np.repeat(np.arange(people), rng.integers(1, 6, people) if repeated else 1)

    def draw_normal() -> Floats:
        shared = np.sqrt(_CORRELATION) * rng.normal(size=people)[person]
        values: Floats = shared + np.sqrt(1 - _CORRELATION) * rng.normal(size=len(person))
        return values

    x, noise = shift + draw_normal(), draw_normal()
    uniform, scores, time = special.ndtr(noise), (x, 0.7 * x + 0.5 * draw_normal()), None
    if outcome == "binary":
        target, predictions = uniform < special.expit(1.2 * x - 0.5), [special.expit(1.4 * s - 0.3) for s in scores]
    elif outcome == "classes":
        weights = np.array([-1.0, 0.0, 1.0])
        target = (special.softmax(x[:, None] * weights, axis=1).cumsum(axis=1)[:, :-1] < uniform[:, None]).sum(axis=1)
        predictions = [special.softmax(1.2 * s[:, None] * weights, axis=1) for s in scores]
    elif outcome == "number":
        target, predictions = 120 + 10 * (x + noise), [121 + 9 * s for s in scores]
    elif outcome == "count":
        mean = np.exp(0.8 + 0.3 * x)
        target = (special.pdtr(np.arange(20), mean[:, None]) < uniform[:, None]).sum(axis=1)
        predictions = [np.exp(0.85 + 0.35 * s) for s in scores]
    else:
        until_event, until_censoring = -np.log(uniform) * np.exp(-0.7 * x), rng.exponential(1.5, len(x))
        target, predictions = until_event <= until_censoring, list(scores)
        time = np.ceil(20 * np.minimum(until_event, until_censoring))
    return Sample(target.astype(np.float64), predictions[0], predictions[1], person if repeated else None, time)


def compute_measures(outcome: Outcome, target: Floats, predicted: Floats) -> dict[str, float]:
    """Return the measures of rows by scikit-learn and NumPy; not for "survival"."""
    from sklearn import linear_model, metrics

    if outcome == "classes":
        errors = ((predicted - np.eye(predicted.shape[1])[target.astype(int)]) ** 2).sum(axis=1)
        return {"brier": errors.mean(), "accuracy": metrics.accuracy_score(target, predicted.argmax(axis=1))}
    ratio = {"observed_over_expected": target.sum() / predicted.sum()}
    if outcome == "binary":
        line = linear_model.LogisticRegression(C=1e12, solver="newton-cholesky", tol=1e-10)
        return ratio | {
            "auc": metrics.roc_auc_score(target, predicted),
            "brier": metrics.brier_score_loss(target, predicted),
            "calibration_slope": line.fit(special.logit(predicted)[:, None], target).coef_[0, 0],
            "sensitivity": (predicted[target == 1] >= 0.5).mean(),
            "specificity": (predicted[target == 0] < 0.5).mean(),
            "accuracy": ((predicted >= 0.5) == target).mean(),
        }
    return (ratio if outcome == "count" else {"mean_error": (target - predicted).mean()}) | {
        "r2": metrics.r2_score(target, predicted),
        "rmse": np.sqrt(metrics.mean_squared_error(target, predicted)),
        "mae": metrics.mean_absolute_error(target, predicted),
        "calibration_slope": np.polyfit(predicted, target, 1)[0],
    }


def draw_varied_predictions(rng: np.random.Generator, kind: str, rows: int) -> list[Sample]:
    """Draw three sites of a study whose predictions are hard for histograms; see `KINDS`."""
    x = rng.normal(size=rows)
    target = rng.random(rows) < special.expit(rng.uniform(0, 3) * x - (6 if kind == "rare outcome" else 0))
    target[:2], x[:2] = (True, False), rng.normal(size=2)
    predicted = {
        "ordinary": special.expit(x),
        "rare outcome": special.expit(x - 6),
        "crowded near 0": special.expit(0.1 * x - 60),
        "crowded near 1": special.expit(2 * x + 33),
        "almost constant": 0.3 + 1e-9 * x,
        "saturated float32": special.expit(40 * x).astype(np.float32).astype(np.float64),
        "ties": special.expit(x.round()),
        "nearly ties": special.expit(x.round() + 1e-6 * x),
    }[kind]
    site = rng.integers(0, 3, rows)
    return [Sample(target[site == each].astype(np.float64), predicted[site == each]) for each in range(3)]


KINDS = (
    *("ordinary", "rare outcome", "crowded near 0", "crowded near 1", "almost constant", "saturated float32", "ties"),
    "nearly ties",
)

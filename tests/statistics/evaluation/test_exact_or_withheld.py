"""At sites with rules, a metric is that of the true rows, or it is withheld with a remedy."""

from dataclasses import replace

import numpy as np
import pytest
from scipy import special

from benchmarks.support.simulated_studies import Sample, _Given, compute_measures, make_records, make_schema
from quorate.core.prng import Rand
from quorate.statistics import Disclosure, Site, evaluation, run_locally
from quorate.statistics._disclosure.answers import metric_reports

RULES = Disclosure(has_rules=True, min_sites=3, own_min_cell=5)
OUTCOMES = ("binary", "classes", "number", "count", "survival")


def draw_site(chance, outcome):
    rows = chance.integers(40, 200)
    score = chance.standard_t(1.5, rows)
    noise = chance.pareto(chance.uniform(0.8, 2), rows)
    target = (chance.random(rows) < special.expit(np.arcsinh(score))).astype(float)
    predicted = special.expit(np.arcsinh(score))
    if outcome == "classes":
        predicted = special.softmax(np.outer(score, [0, 1, 0.5]), axis=1)
    if outcome in ("number", "count"):
        predicted = 1 + np.abs(score)
        target = (predicted * noise).round()
    return Sample(target, predicted, predicted[::-1], np.arange(rows) // chance.integers(1, 3), noise)


def build(samples, outcome, approvals):
    model = _Given(samples, "predicted")
    statistics = evaluation.build_statistics(
        "model", make_schema(outcome), model, outcome=outcome, baseline=_Given(samples, "own")
    )
    sites = []
    for number, records in enumerate(map(make_records, samples)):
        sites.append(Site(number, records, records, Rand(0), replace(RULES, _has_true_values=approvals[number])))
    return statistics, sites


def validate(samples, outcome, approvals):
    parties = build(samples, outcome, approvals)
    procedure = evaluation.evaluate("model", {}, "held_out", schema=make_schema(outcome), outcome=outcome)
    return run_locally(evaluation.evaluate_gains("model", {}, run_locally(procedure, *parties), outcome), *parties)


def compute_expected(samples, outcome):
    if outcome != "survival":
        target = np.concatenate([each.target for each in samples])
        return compute_measures(outcome, target, np.concatenate([each.predicted for each in samples]))
    pairs = []
    for each in samples:
        for row in np.flatnonzero(each.target):
            pairs += list(each.predicted[row] > each.predicted[each.time > each.time[row]])
    return {"concordance": np.mean(pairs)}


def assert_exact(found, samples, outcome):
    for name, value in compute_expected(samples, outcome).items():
        if name not in found.measures:
            assert "withheld" in found.note
            continue
        bound = {"auc": 0.005 if "rounded" in found.note else 0.002, "calibration_slope": 1e-4}.get(name, 1e-9)
        assert found.measures[name].value == pytest.approx(value, abs=bound, rel=1e-8), name


@pytest.mark.integration
@pytest.mark.parametrize("outcome", OUTCOMES)
@pytest.mark.parametrize("seed", range(12))
def test_metrics_of_heavy_tailed_tables_are_exact_or_withheld(seed, outcome):
    chance = np.random.default_rng([seed, OUTCOMES.index(outcome)])
    samples = [draw_site(chance, outcome) for _ in range(chance.integers(3, 6))]
    approvals = [seed % 2 == 0 or chance.random() < 0.6 for _ in samples]
    found = validate(samples, outcome, approvals)
    assert bool(found.pooled.measures) == all(approvals)
    if all(approvals):
        assert_exact(found.pooled, samples, outcome)
    else:
        assert "[plan]" in found.pooled.note
    for site, shown in found.by_site.items():
        assert (site in found.gains) == approvals[site]
        if approvals[site]:
            assert_exact(shown, [samples[site]], outcome)
        else:
            assert not shown.measures


@pytest.mark.parametrize("outcome", OUTCOMES)
def test_answers_without_an_approval_do_not_depend_on_the_rows(outcome):
    samples = [draw_site(np.random.default_rng(seed), outcome) for seed in range(2)]
    statistics, sites = build(samples, outcome, [False, False])
    for statistic in statistics:
        arguments = {name: np.full(shape, 0.5) for name, shape in statistic.argument_shapes.items()}
        np.testing.assert_equal(*(tuple(statistic.compute(site, arguments)) for site in sites))


def test_the_grouped_rows_of_a_site_of_0_6_are_not_taken_for_true_ones():
    assert metric_reports.lacks_true_rows({"limits": np.array([5.25, 10.0])})


def test_nothing_is_pooled_if_fewer_than_min_sites_have_rows():
    sample = draw_site(np.random.default_rng(0), "number")
    found = validate([sample, sample, Sample(*(each[:0] for each in sample))], "number", [True] * 3)
    assert not found.pooled.measures
    assert "`min_sites = 3`" in found.pooled.note
    assert "rmse" in found.by_site[0].measures

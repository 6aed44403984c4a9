"""At sites with rules, a metric is that of the true rows, or it is withheld with a remedy."""

from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from scipy import special

from benchmarks.support.simulated_studies import Sample, _Given, compute_measures, make_records, make_schema
from quorate.core.prng import Rand
from quorate.federated.statistics.attempts import _is_void
from quorate.statistics import Disclosure, Site, evaluation, run_locally
from quorate.statistics.disclosure.answers import metric_reports
from quorate.statistics.disclosure.answers.predictions import ComparisonView
from quorate.statistics.evaluation.text import _describe_briefly
from quorate.statistics.inputs.predictions import Source
from quorate.statistics.results import Estimate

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


@pytest.mark.slow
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
        assert "`quorate federation approve`" in found.pooled.note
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


@pytest.mark.parametrize("outcome", OUTCOMES)
def test_metrics_with_a_site_of_0_6_are_labelled_as_those_of_grouped_rows(monkeypatch, outcome):
    monkeypatch.setattr(metric_reports, "needs_approval", lambda limits: False)
    encode = metric_reports._encode_limits

    def encode_without_flag(limits, *flags):
        return encode(limits, *flags) - [0, 0.5 * (not limits._has_true_values)]

    monkeypatch.setattr(metric_reports, "_encode_limits", encode_without_flag)
    found = validate([draw_site(np.random.default_rng(0), outcome)] * 3, outcome, [True, False, True])
    assert found.pooled.measures
    assert found.pooled.events is None
    labelled = [each.note.startswith("approximate") for each in (found.pooled, *found.by_site.values())]
    assert labelled == [True, False, True, False]
    assert "at 1 of the sites, version 0.6" in found.method
    assert "warning: The metrics are approximate" in _describe_briefly(found)[-1]


def test_nothing_is_pooled_if_fewer_than_min_sites_have_rows():
    sample = draw_site(np.random.default_rng(0), "number")
    found = validate([sample, sample, Sample(*(each[:0] for each in sample))], "number", [True] * 3)
    assert not found.pooled.measures
    assert "`min_sites = 3`" in found.pooled.note
    assert "rmse" in found.by_site[0].measures


@pytest.mark.parametrize(
    ("limits", "lacks"),
    [
        (RULES, True),
        (replace(RULES, min_cell=2, own_min_cell=2), True),
        (replace(RULES, own_min_cell=1), False),
        (replace(RULES, _has_true_values=True), False),
        (Disclosure(own_min_cell=5), False),
    ],
)
def test_the_server_reads_approval_and_seen_rows_from_a_sites_limits(limits, lacks):
    assert metric_reports.needs_approval(limits) == lacks
    for is_seen in (False, True):
        own = {"limits": metric_reports._encode_limits(limits, is_seen), "people": np.zeros(())}
        assert metric_reports.lacks_approval(own) == lacks
        assert metric_reports.has_seen_rows(own) == is_seen
        assert metric_reports.find_strictest_limits(own).min_people == limits.min_people


def test_one_site_without_an_approval_voids_the_pooled_metrics_and_its_own():
    sample = draw_site(np.random.default_rng(0), "number")
    found = validate([sample] * 2, "number", [False, True])
    assert not found.pooled.measures
    assert "`quorate federation approve`" in found.pooled.note
    assert "not approved" in found.by_site[0].note
    assert found.by_site[1].note == ""
    assert_exact(found.by_site[1], [sample], "number")
    assert list(found.gains) == [1]


@pytest.mark.parametrize("approvals", [(True, True), (True, False)])
def test_a_sum_is_unmasked_only_if_all_sites_have_approved(approvals):
    (statistic, *_), sites = build([draw_site(np.random.default_rng(0), "classes")] * 2, "classes", approvals)
    arguments = {name: np.full(shape, 0.5) for name, shape in statistic.argument_shapes.items()}
    own = {}
    for site in sites:
        arrays = statistic.compute(site, arguments).own
        own[site.number] = torch.tensor(np.concatenate([arrays[name].ravel() for name in sorted(arrays)]))
    assert _is_void(SimpleNamespace(statistic=statistic), own) != all(approvals)


@pytest.mark.parametrize(
    ("reads_test_rows", "is_seen", "asked", "design"),
    [
        (True, True, "held_out", "overlapping"),
        (True, False, "held_out", "held_out"),
        (False, True, "held_out", "held_out"),
        (True, True, "external", "external"),
    ],
)
def test_seen_test_rows_at_one_site_give_no_metrics_and_no_gains(monkeypatch, reads_test_rows, is_seen, asked, design):
    if reads_test_rows:
        monkeypatch.setattr(_Given, "_reads_test_rows", True, raising=False)
    statistics, sites = build([draw_site(np.random.default_rng(0), "classes")] * 3, "classes", [True] * 3)
    sites[1] = replace(sites[1], _has_seen_test_rows=lambda: is_seen)
    procedure = evaluation.evaluate("model", {}, asked, schema=make_schema("classes"), outcome="classes")
    found = run_locally(procedure, statistics, sites)
    found = run_locally(evaluation.evaluate_gains("model", {}, found, "classes"), statistics, sites)

    assert found.design == design
    assert found._is_of_test_rows == (asked == "held_out")
    assert bool(found.warnings) == (design == "overlapping")
    assert bool(found.pooled.measures) == bool(found.gains) == (design != "overlapping")


@pytest.mark.parametrize(
    ("outcome", "people", "expected"), [("binary", 20, 0.123), ("number", 20, 0.12345), ("number", 9, np.nan)]
)
def test_the_difference_of_two_models_needs_enough_people_and_is_rounded_for_events(outcome, people, expected):
    person = np.arange(2 * people) // 2
    ones = np.ones(2 * people)
    samples = [Sample(person % 2.0, 0.62345 * ones, 0.5 * ones, person, ones)]
    _, (site,) = build(samples, outcome, [True])
    source = Source("model", make_schema(outcome), outcome, _Given(samples, "predicted"))
    view = ComparisonView(
        source, _Given(samples, "own"), lambda new, own, _: Estimate(value=new.predicted[0] - own.predicted[0])
    )
    found = view.read(site, {})
    assert found.difference[0] == pytest.approx(expected, nan_ok=True)
    assert view.count_support(site, found).people == [people]


@pytest.mark.parametrize("is_approved", [False, True])
def test_the_summary_promises_intervals_and_gains_only_if_it_has_them(is_approved):
    found = validate([draw_site(np.random.default_rng(0), "classes")] * 3, "classes", [is_approved] * 3)
    line = _describe_briefly(found)[0]
    assert ("95 % intervals" in line) == is_approved
    assert ("no pooled metrics" in line) != is_approved
    assert ("A gain is" in found.method) == is_approved


def test_a_sites_withheld_metrics_are_explained_also_if_nothing_is_pooled():
    rows = np.arange(40)
    risks = np.linspace(0.1, 0.9, 40)
    sample = Sample((rows < 2).astype(float), risks, risks, rows, 1.0 + rows)
    assert "people with the event" in validate([sample] * 2, "survival", [False, True]).by_site[1].note

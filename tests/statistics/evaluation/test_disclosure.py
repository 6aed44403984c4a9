"""No small count can be read from a validation, or computed from it."""

from __future__ import annotations

import numpy as np
import pytest

from benchmarks.support.simulated_studies import Sample, draw_sample, evaluate_samples
from quorate.statistics import Disclosure
from quorate.statistics.evaluation.alignment import align_with_cohort
from quorate.statistics.results import Cell, Cohort, CohortColumn, CohortRow, Regression, Study

LIMITS = Disclosure(min_cell=5, min_people=10)


def make_sample(true_positives, false_negatives, false_positives, true_negatives):
    counts = (true_positives, false_negatives, false_positives, true_negatives)
    jitter = np.random.default_rng(sum(counts)).uniform(0, 0.4, sum(counts))
    return Sample(np.repeat([1.0, 1.0, 0.0, 0.0], counts), np.repeat([0.55, 0.05, 0.55, 0.05], counts) + jitter)


def derive_counts(performance):
    """Return the counts that a reader can compute from one set of measures."""
    values = {name: each.value for name, each in performance.measures.items()}
    rows, events, counts = performance.rows, performance.events, {}
    if events is not None:
        counts |= {"events": events, "non_events": rows - events}
    for name, total in (("accuracy", rows), ("sensitivity", events), ("specificity", counts.get("non_events"))):
        if name in values:
            counts |= {name: values[name] * total, f"not {name}": (1 - values[name]) * total}
        elif total == 0:
            counts |= {name: 0, f"not {name}": 0}
    return counts


def is_small(count):
    return 0 < round(count) < LIMITS.min_cell


@pytest.mark.integration
def test_no_small_count_follows_from_measures_curves_or_the_pooled_minus_the_other_sites():
    rng = np.random.default_rng(0)
    for _ in range(40):
        samples = [make_sample(*rng.choice([1, 3, 6, 12, 30], 4, p=[0.1, 0.1, 0.2, 0.3, 0.3])) for _ in range(4)]
        found = evaluate_samples(samples, limits=LIMITS)
        pooled, sites = derive_counts(found.pooled), [derive_counts(each) for each in found.by_site.values()]
        counts = [count for each in (pooled, *sites) for count in each.values()]
        counts += [total - sum(each.get(name, 0) for each in sites) for name, total in pooled.items()]
        totals = np.array([pooled["non_events"], pooled["events"]])
        points = [*(np.array(found.pooled.roc) * totals)]
        bins = [
            each.rows * np.array([1 - each.observed.value, each.observed.value]) for each in found.pooled.calibration
        ]
        points += [*np.cumsum(bins[::-1], axis=0)]
        if "sensitivity" in pooled:
            points.append([pooled["not specificity"], pooled["sensitivity"]])
        counts += [*np.abs(np.array(points)[:, None] - points).flat]
        assert not any(map(is_small, counts))
        assert np.sum(bins, axis=0) == pytest.approx(totals)


def test_a_site_with_few_events_sends_its_rows_only_and_the_smallest_other_site_covers_it():
    samples = [make_sample(2, 1, 10, 30), make_sample(20, 10, 10, 30), make_sample(10, 8, 9, 20)]
    found = evaluate_samples([each._replace(own=each.predicted[::-1]) for each in samples], limits=LIMITS)
    few, large, cover = found.by_site.values()
    assert (few.rows, few.events, few.measures) == (43, None, {})
    assert few.note == "all measures are withheld: fewer than 5 people with the event, or without it"
    assert (large.events, len(large.measures), large.note) == (30, 7, "")
    assert cover.events is None
    assert cover.measures.keys() == {"auc", "brier", "calibration_slope", "accuracy"}
    for value in (cover.measures["auc"].value, found.gains[2].difference.value):
        assert value == round(value, 2)
    assert (found.gains[0].difference, found.gains[0].verdict) == (None, "can't tell")
    assert found.pooled.events == 51


def test_disclosure_limits_count_people_not_rows():
    sample = make_sample(12, 12, 12, 12)._replace(person=np.arange(48) // 4)
    (site,) = evaluate_samples([sample], limits=LIMITS).by_site.values()
    assert "auc" in site.measures
    assert "sensitivity" not in site.measures


@pytest.mark.parametrize("outcome", ["binary", "classes", "number", "count", "survival"])
def test_the_measures_of_a_site_with_few_people_follow_from_no_others(outcome):
    rng = np.random.default_rng(0)
    found = evaluate_samples([draw_sample(rng, outcome, n, 0.0, False) for n in (4, 150, 200)], outcome, LIMITS)
    assert [(each.rows, bool(each.measures)) for each in found.by_site.values()] == [(None, False)] * 2 + [(200, True)]
    assert all(each.rows >= LIMITS.min_people for each in found.pooled.calibration)
    assert found.gains[0].difference is None


def test_a_site_with_one_outcome_has_the_measures_that_are_defined():
    found = evaluate_samples([make_sample(0, 0, 10, 30), make_sample(20, 10, 10, 30)], limits=LIMITS)
    assert found.by_site[0].events == 0
    assert found.by_site[0].measures.keys() == {"brier", "observed_over_expected", "specificity", "accuracy"}


def test_events_that_the_cohorts_table_withholds_are_not_in_a_validation_of_the_same_rows():
    found = evaluate_samples([make_sample(20, 10, 10, 30)] * 2, limits=LIMITS, design="apparent")
    row = CohortRow(variable="y", kind="category", category="yes", cells=(Cell(count=30), Cell()))
    cohort = Cohort(columns=(CohortColumn(site=0), CohortColumn(site=1)), rows=(row,), min_cell=5)
    study = Study(sites={}, target="y", event="yes", cohort=cohort, validations=(found,))
    shown, withheld = align_with_cohort(study).validations[0].by_site.values()
    assert shown == found.by_site[0]
    assert (withheld.events, withheld.measures.keys()) == (None, {"auc", "brier", "calibration_slope", "accuracy"})


@pytest.mark.parametrize(
    ("sizes", "events", "rows"),
    [
        ((300, 320, 300), (150, 160, 150), [300, 300, 300]),
        ((301, 320, 300), (151, 160, 150), [None, None, 300]),  # one incomplete row, and a site that covers it
        ((310, 300, 320), (151, 150, 160), [None, 300, None]),  # ten, of which one has the event
        ((301, 302, 320), (150, 150, 160), [None, None, None]),  # three together
        ((300, None, 300), (150, None, 150), [300, None, 300]),  # the table withholds a site's size
    ],
)
def test_no_small_count_is_the_difference_between_the_cohorts_table_and_a_validation(sizes, events, rows):
    found = evaluate_samples([make_sample(101, 49, 37, 113)] * 3, limits=LIMITS, design="apparent")
    table = (
        CohortRow(variable="rows", kind="rows", cells=[Cell(count=each) for each in sizes]),
        CohortRow(variable="y", kind="category", category="yes", cells=[Cell(count=each) for each in events]),
    )
    cohort = Cohort(columns=[CohortColumn(site=each) for each in range(3)], rows=table, min_cell=5)
    fit = Regression(family="logistic", coefficients=(), rows=900, log_likelihood=0, iterations=1, converged=True)
    study = Study(sites={}, target="y", event="yes", cohort=cohort, regression=fit, validations=(found,))
    by_site = align_with_cohort(study).validations[0].by_site.values()
    assert [each.rows for each in by_site] == rows
    for each in (each for each in by_site if each.rows is None):
        assert (each.events, each.measures["accuracy"].value) == (None, round(214 / 300, 2))

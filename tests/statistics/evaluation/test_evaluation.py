"""Measures from sums against those of the pooled rows, and their intervals against other implementations."""

from __future__ import annotations

import numpy as np
import pytest
from scipy import special

from benchmarks.support.simulated_studies import (
    KINDS,
    SHIFTS,
    Sample,
    compute_measures,
    draw_sample,
    draw_varied_predictions,
    evaluate_samples,
    make_schema,
)
from quorate.statistics import Answers, Disclosure
from quorate.statistics.evaluation import build_statistics, evaluate
from quorate.statistics.evaluation.text import describe

OUTCOMES = ("binary", "classes", "number", "count", "survival")


def draw(outcome, seed=0, people=120, repeated=False):
    rng = np.random.default_rng(seed)
    return [draw_sample(rng, outcome, people, shift, repeated) for shift in SHIFTS]


def pool(samples):
    return [np.concatenate([each[field] for each in samples]) for field in (0, 1)]


def bounds(estimate):
    return estimate.lower, estimate.upper


@pytest.mark.integration
@pytest.mark.parametrize("outcome", OUTCOMES[:4])
def test_measures_equal_those_of_scikit_learn_pooled_and_by_site(outcome):
    samples = draw(outcome)
    found = evaluate_samples(samples, outcome)
    expected = compute_measures(outcome, *pool(samples))
    assert found.pooled.measures.keys() == expected.keys()
    for name, value in expected.items():
        assert found.pooled.measures[name].value == pytest.approx(value, abs=0.002 if name == "auc" else 1e-5)
    for site, sample in enumerate(samples):
        federated, own = (compute_measures(outcome, sample.target, each) for each in sample[1:3])
        assert {name: each.value for name, each in found.by_site[site].measures.items()} == pytest.approx(federated)
        gain = found.gains[site]
        assert gain.difference.value == pytest.approx(federated[gain.measure] - own[gain.measure], abs=5e-4)


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_the_pooled_auc_is_that_of_scikit_learn_wherever_the_predictions_lie(kind):
    from sklearn.metrics import roc_auc_score

    for rows in (12, 150, 3000):
        samples = draw_varied_predictions(np.random.default_rng(rows), kind, rows)
        found = evaluate_samples(samples)
        assert found.pooled.measures["auc"].value == pytest.approx(roc_auc_score(*pool(samples)), abs=0.002)
        assert not found.warnings


@pytest.mark.integration
def test_the_interval_of_the_auc_allows_for_predictions_that_no_bin_tells_apart():
    from sklearn.metrics import roc_auc_score

    samples = draw("binary", people=3000)
    for each in samples:
        each.predicted[:] = 0.3 + np.arange(3000) % 12 / 50 + 2e-16 * each.target
    found = evaluate_samples(samples)
    assert found.pooled.measures["auc"].upper > roc_auc_score(*pool(samples)) > 0.52
    assert not found.warnings


def test_an_ordinary_study_takes_few_queries():
    queries = []
    evaluate_samples(draw("binary"), queries=queries)
    assert len(queries) <= 4


def test_the_auc_has_the_interval_of_delong_on_the_logit_scale():
    samples = draw("binary")
    target, predicted = pool(samples)
    wins = np.sign(predicted[target == 1][:, None] - predicted[target == 0]) / 2 + 0.5
    auc = wins.mean()
    variance = sum(wins.mean(axis=axis).var(ddof=1) / wins.shape[1 - axis] for axis in (0, 1))
    margin = special.stdtrit(min(wins.shape) - 1, 0.975) * np.sqrt(variance) / (auc * (1 - auc))
    expected = special.expit(special.logit(auc) + np.array([-margin, margin]))
    assert bounds(evaluate_samples([Sample(target, predicted)]).by_site[0].measures["auc"]) == pytest.approx(expected)
    assert bounds(evaluate_samples(samples).pooled.measures["auc"]) == pytest.approx(expected, abs=0.002)


@pytest.mark.integration
def test_proportions_have_the_interval_of_wilson():
    from scipy.stats import binomtest

    samples = draw("binary")
    target, predicted = pool(samples)
    found = evaluate_samples(samples, threshold=0.3)
    expected = binomtest(int((predicted[target == 1] >= 0.3).sum()), int(target.sum())).proportion_ci(method="wilson")
    assert bounds(found.pooled.measures["sensitivity"]) == pytest.approx(tuple(expected))
    assert found.threshold == 0.3


def test_the_concordance_counts_pairs_within_sites_with_ties_of_times_and_scores():
    samples = [each._replace(predicted=each.predicted.round(1)) for each in draw("survival", people=45)]
    counts = np.zeros((3, 2))
    for site, (event, score, _, _, time) in enumerate(samples):
        for i in np.flatnonzero(event):
            for j in range(len(event)):
                if time[i] < time[j] or (time[i] == time[j] and not event[j]):
                    counts[site] += np.sign(score[i] - score[j]) / 2 + 0.5, 1
    found = evaluate_samples(samples, "survival")
    assert found.pooled.measures["concordance"].value == pytest.approx(counts[:, 0].sum() / counts[:, 1].sum())
    assert [each.measures["concordance"].value for each in found.by_site.values()] == pytest.approx(
        counts[:, 0] / counts[:, 1]
    )


@pytest.mark.integration
@pytest.mark.parametrize("outcome", OUTCOMES)
def test_copies_of_each_persons_row_do_not_narrow_any_interval(outcome):
    samples = draw(outcome)
    rows = np.repeat(np.arange(120), 4)
    copies = [
        Sample(*(None if part is None else part[rows] for part in each))._replace(person=rows) for each in samples
    ]
    once, repeated = evaluate_samples(samples, outcome), evaluate_samples(copies, outcome)
    for first, second in ((once.pooled, repeated.pooled), (once.by_site[0], repeated.by_site[0])):
        for name, each in first.measures.items():
            assert bounds(second.measures[name]) == pytest.approx(bounds(each), abs=0.03 * (each.upper - each.lower))
    assert bounds(repeated.gains[0].difference) == pytest.approx(bounds(once.gains[0].difference), abs=0.002)


@pytest.mark.slow
def test_intervals_of_repeated_rows_hold_the_true_values():
    rng = np.random.default_rng(0)
    large = draw_sample(rng, "binary", 100_000, 0.0, False)
    true, own = (compute_measures("binary", large.target, each) for each in large[1:3])
    true["gain"], hits = true["auc"] - own["auc"], []
    for _ in range(120):
        found = evaluate_samples([draw_sample(rng, "binary", 120, 0.0, True)])
        estimates = found.pooled.measures | {"gain": found.gains[0].difference}
        hits.append([estimates[name].lower <= value <= estimates[name].upper for name, value in true.items()])
    assert np.mean(hits, axis=0).min() >= 0.88
    assert 0.92 <= np.mean(hits) <= 0.98


@pytest.mark.integration
def test_with_repeated_rows_and_random_outcomes_the_interval_of_the_auc_holds_one_half():
    rng, person, hits = np.random.default_rng(0), np.repeat(np.arange(60), 8), 0
    for _ in range(60):
        sample = Sample((rng.random(60) < 0.5)[person] * 1.0, rng.random(60)[person], person=person)
        auc = evaluate_samples([sample]).pooled.measures["auc"]
        hits += auc.lower <= 0.5 <= auc.upper
    assert hits >= 54  # without clusters, half of them would


def test_cross_validation_widens_an_interval_only_near_chance():
    def compute_ratio(signal):
        x, noise = np.random.default_rng(0).normal(size=(2, 400))
        samples = [Sample((signal * x + noise > 0) * 1.0, special.expit(x))]
        first, second = (
            evaluate_samples(samples, design=each).pooled.measures["auc"] for each in ("cross_validation", "held_out")
        )
        return (first.upper - first.lower) / (second.upper - second.lower)

    assert compute_ratio(0.0) == pytest.approx(2**0.5, abs=0.02)
    assert compute_ratio(1.0) == 1


@pytest.mark.parametrize(("outcome", "unit"), [("binary", 1.0), ("number", 0.0)])
def test_the_verdict_needs_an_interval_that_excludes_zero(outcome, unit):
    good = draw(outcome, people=300)[0]
    bad = np.random.default_rng(0).permutation(good.predicted)
    samples = [good._replace(own=bad), good._replace(predicted=bad, own=good.predicted), good._replace(own=good[1])]
    samples.append(good._replace(own=np.full(300, np.nan)))
    gains = evaluate_samples(samples, outcome).gains
    assert [each.verdict for each in gains.values()] == ["better", "worse", "can't tell", "can't tell"]
    assert (gains[0].difference.value > 0) == bool(unit)
    assert gains[3].difference is None


def test_numbers_far_from_zero_lose_no_precision():
    samples = [each._replace(own=None) for each in draw("number")]
    shifted = [each._replace(target=each.target + 1e7, predicted=each.predicted + 1e7) for each in samples]
    first, second = (evaluate_samples(each, "number").pooled.measures for each in (samples, shifted))
    for name, each in first.items():
        assert bounds(second[name]) == pytest.approx(bounds(each), rel=1e-5)


@pytest.mark.parametrize("outcome", OUTCOMES)
def test_sites_without_rows_or_with_constant_or_missing_predictions_are_no_error(outcome):
    full = draw(outcome)[0]
    empty = Sample(*(None if part is None else part[:0] for part in full))
    constant = full._replace(predicted=np.full_like(full.predicted, 1 / 3))
    diverged = full._replace(predicted=np.full_like(full.predicted, np.nan))
    found = evaluate_samples([empty, constant], outcome, Disclosure())
    assert found.pooled.rows == 120
    assert "calibration_slope" not in found.pooled.measures
    assert found.by_site[0].note == "no rows to evaluate"
    found = evaluate_samples([full, diverged], outcome, Disclosure())
    assert not any(each.measures for each in (found.pooled, *found.by_site.values()))
    assert "no finite prediction for some rows" in found.warnings[-1]
    assert not evaluate_samples([empty], outcome).pooled.measures


def test_a_perfect_ranking_has_an_interval_and_no_slope():
    found = evaluate_samples([Sample(np.repeat([0.0, 1.0], 20), np.linspace(0.1, 0.9, 40))]).pooled.measures
    assert (found["auc"].value, found["auc"].upper) == (1, 1)
    assert 0.8 < found["auc"].lower < 0.9
    assert "calibration_slope" not in found


@pytest.mark.parametrize("outcome", OUTCOMES)
def test_without_a_sum_there_are_no_pooled_measures(outcome):
    schema = make_schema(outcome)
    statistics = {each.name: each for each in build_statistics("test", schema, None, outcome=outcome)}
    procedure, answers = evaluate("test", {}, "held_out", schema=schema, outcome=outcome), None
    with pytest.raises(StopIteration) as end:  # noqa: PT012
        while True:
            statistic = statistics[procedure.send(answers).statistic]
            total, own = (
                {name: np.full(shape, np.nan) for name, shape in shapes.items()}
                for shapes in (statistic.summed_shapes, statistic.own_shapes)
            )
            answers = Answers(total, {0: own})
    pooled = end.value.value.pooled
    assert (pooled.rows, pooled.measures, pooled.note) == (None, {}, "too few sites for a secure sum")


def test_the_console_has_the_pooled_measures_and_a_line_for_each_site():
    found = evaluate_samples(draw("binary"))
    auc, lines = found.pooled.measures["auc"], describe(found, {0: "north", 1: "south", 2: "west"})
    assert lines[0] == f"on held-out rows (360 rows, {found.pooled.events} events, 3 sites), with 95 % intervals:"
    assert lines[1].startswith(f"  AUC {auc.value:.3f} ({auc.lower:.3f} to {auc.upper:.3f}), Brier score")
    assert lines[4].startswith("  north: AUC")
    assert lines[-1].startswith("is federating worth it?")

"""Federated evaluation: error of the pooled AUC, and coverage of 95 % intervals.

Each simulated study has three sites with 150, 200 and 250 people, who have one row each, or one to five correlated
ones. True values are those of scikit-learn on 600,000 rows, and of 600,000 random pairs for the concordance.

Reading: Each simulated study has three sites, and its true metrics are known. A 95 % interval should contain the true
value in 95 % of the studies, and chance moves that share by up to 1.5 points.

"Pooled" is the interval for all sites together. "Sites" is that of the single site whose share is furthest from 95 %.
With "repeated rows", a person has up to five correlated rows. "Gain" is the federated model's advantage over a site's
own.

The table shows a selection. Over all 25 stored metrics, the shares range from 92.7 to 97.4 %. The pooled AUC is
computed from histograms, and is within 0.002 of scikit-learn's.
"""

from __future__ import annotations

import argparse
from collections import defaultdict
from collections.abc import Mapping

import numpy as np
from scipy import special
from sklearn.metrics import roc_auc_score

from benchmarks.support.figures import figure, run
from benchmarks.support.simulated_studies import (
    KINDS,
    SHIFTS,
    Sample,
    compute_measures,
    draw_sample,
    draw_varied_predictions,
    evaluate_samples,
    make_records,
    make_schema,
)
from quorate.core.prng import Rand
from quorate.statistics.evaluation import Outcome
from quorate.statistics.evaluation.gain import MEASURES
from quorate.statistics.evaluation.text import LABELS
from quorate.statistics.folds import assign_folds
from quorate.statistics.results import Estimate

PEOPLE = (150, 200, 250)
OUTCOMES: Mapping[Outcome, str] = {
    "binary": "two classes",
    "classes": "three classes",
    "number": "numbers",
    "count": "counts",
    "survival": "survival",
}
POOLED, GAIN = -1, "gain"


def measure_auc_distances(studies: int) -> None:
    """Compare the pooled AUC with scikit-learn's in studies of 20 to 20,000 rows."""
    rng = np.random.default_rng(0)
    for kind in KINDS:
        distances, counts = [], []
        for rows in np.geomspace(20, 20_000, studies).astype(int):
            samples, queries = draw_varied_predictions(rng, kind, rows), list[str]()
            found = evaluate_samples(samples, queries=queries).pooled.measures["auc"].value
            target, predicted = (np.concatenate([each[field] for each in samples]) for field in (0, 1))
            distances.append(abs(found - roc_auc_score(target, predicted)))
            counts.append(len(queries))
        table = f"pooled AUC against scikit-learn's, in {studies} studies of 20 to 20,000 rows each"
        largest = round(max(distances), 5)
        figure(f"AUC, {kind}", largest, 0.002, at_least=False, table=table, row=kind, column="largest error")
        figure(f"queries, {kind}", float(np.median(counts)), table=table, row=kind, column="queries, median")


def find_true_values(outcome: Outcome, factor: int) -> dict[tuple[int, str], float]:
    """Return the true measures by site and name, from `factor` times a study's rows."""
    rng = np.random.default_rng(1)
    samples = [draw_sample(rng, outcome, factor * n, shift, False) for n, shift in zip(PEOPLE, SHIFTS, strict=True)]
    true = {}
    if outcome == "survival":
        pairs = np.array([[_count_random_pairs(each, scores) for scores in each[1:3]] for each in samples])
        for site, (federated, own) in enumerate(pairs[..., 0] / pairs[..., 1]):
            true |= {(site, "concordance"): federated, (site, GAIN): federated - own}
        concordant, comparable = np.square(PEOPLE) @ pairs[:, 0]
        return true | {(POOLED, "concordance"): concordant / comparable}
    for site, each in enumerate(samples):
        federated, own = (compute_measures(outcome, each.target, predicted) for predicted in each[1:3])
        true |= {(site, name): value for name, value in federated.items()}
        true[site, GAIN] = federated[MEASURES[outcome]] - own[MEASURES[outcome]]
    pooled = compute_measures(outcome, *(np.concatenate([each[field] for each in samples]) for field in (0, 1)))
    return true | {(POOLED, name): value for name, value in pooled.items()}


def _count_random_pairs(sample: Sample, scores: np.ndarray) -> tuple[float, float]:
    """Return the shares of concordant and of comparable pairs among those of each row with its next ten."""
    assert sample.time is not None
    time, is_event = sample.time, sample.target == 1
    other = (np.arange(len(time)) + np.arange(1, 11)[:, None]) % len(time)
    comparable = is_event & ((time < time[other]) | ((time == time[other]) & ~is_event[other]))
    return (comparable & (scores > scores[other])).mean(), comparable.mean()


def holds(estimate: Estimate | None, value: float) -> bool:
    """Return whether there is an interval, and it holds a value."""
    if estimate is None or estimate.lower is None or estimate.upper is None:
        return False
    return bool(estimate.lower <= value <= estimate.upper)


def report_coverage(name: str, share: float, **place: str) -> None:
    """Record a coverage with the nearer one of its two limits."""
    is_low = share < 0.95
    figure(name, round(100 * share, 1), 92 if is_low else 98, at_least=is_low, unit="%", **place)


def measure_coverage(outcome: Outcome, studies: int, factor: int) -> None:
    """Count how often each interval holds the true value."""
    true, rng = find_true_values(outcome, factor), np.random.default_rng(2)
    for repeated in (False, True):
        hits: dict[tuple[int, str], int] = defaultdict(int)
        for _ in range(studies):
            samples = [draw_sample(rng, outcome, n, shift, repeated) for n, shift in zip(PEOPLE, SHIFTS, strict=True)]
            found = evaluate_samples(samples, outcome)
            for (site, name), value in true.items():
                measures = (found.pooled if site == POOLED else found.by_site[site]).measures
                hits[site, name] += holds(found.gains[site].difference if name == GAIN else measures.get(name), value)
        for name in dict.fromkeys(name for _, name in true):
            shares = {site: hits[site, each] / studies for site, each in true if each == name}
            pooled = shares.pop(POOLED, None)
            for where, share in (("pooled", pooled), ("sites", max(shares.values(), key=lambda x: abs(x - 0.95)))):
                row = f"{OUTCOMES[outcome]}: {LABELS.get(name, name)}"
                column = f"{where}, repeated rows" if repeated else where
                if share is not None:
                    table = f"intervals that contain the true value, of {studies:,}"
                    report_coverage(f"{row}, {column}", share, table=table, row=row, column=column)


def measure_random_outcomes(studies: int) -> None:
    """Fit a linear score to coin tosses of patients with five similar rows each, and validate it by patient."""
    rng, schema = np.random.default_rng(3), make_schema("binary", has_groups=True)
    hits = {"held_out": 0, "cross_validation": 0}
    for study in range(studies):
        person = np.repeat(np.arange(200), 5)
        x = rng.normal(size=(200, 5))[person] + 0.1 * rng.normal(size=(1000, 5))
        y = (rng.random(200) < 0.5).astype(np.float64)[person]
        fold = assign_folds(make_records(Sample(y, y, person=person)), schema, 5, Rand(study))
        predicted = np.empty(1000)
        for each in range(5):
            rest = fold != each
            weights = np.linalg.lstsq(x[rest] - x[rest].mean(axis=0), y[rest] - y[rest].mean(), rcond=None)[0]
            predicted[~rest] = special.expit(4 * x[~rest] @ weights)
        for design, rows in (("held_out", fold < 1), ("cross_validation", fold < 5)):
            sample = Sample(y[rows], predicted[rows], person=person[rows])
            hits[design] += holds(evaluate_samples([sample], design=design).pooled.measures["auc"], 0.5)
    table = f"AUC intervals that contain 0.5, of {studies:,}: random outcomes of 200 patients with five rows each"
    for design, row in (("held_out", "a fifth of the patients held out"), ("cross_validation", "five folds")):
        report_coverage(f"random outcomes, {row}", hits[design] / studies, table=table, row=row)


def main() -> None:
    """Measure the AUC's distance, and all coverages."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="100 studies, whose coverages are off by some points")
    quick = parser.parse_args().quick
    measure_auc_distances(5 if quick else 25)
    for outcome in OUTCOMES:
        measure_coverage(outcome, 100 if quick else 1000, 100 if quick else 1000)
    measure_random_outcomes(100 if quick else 1000)


if __name__ == "__main__":
    run(main)

"""The headline, verdicts and notes of an experiment."""

from __future__ import annotations

from dataclasses import replace
from math import nan

import numpy as np
import pytest

from quorate.analyses.experiments import tables
from quorate.analyses.experiments.conclusions import headline, notes, verdict
from quorate.analyses.experiments.measure import Measure
from quorate.runs.report.target import Target
from tests.analyses.experiments.made import experiment, outcome
from tests.runs.report.runs import write_run

BAD, GOOD, SAME = (0.5, 0.51, 0.49, 0.5), (0.9, 0.92, 0.88, 0.9), (0.91, 0.88, 0.9, 0.92)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("results", "says"),
    [
        ({"a": BAD, "b": GOOD}, "b is better than a: its mean test accuracy is 0.9000."),
        ({"a": BAD, "b": GOOD, "c": BAD}, "b is better than both others: its mean test accuracy is 0.9000."),
        ({"a": SAME, "b": GOOD}, "No difference shown: a has a mean test accuracy of 0.9025, b 0.9000."),
        (
            {"a": SAME, "b": GOOD, "c": BAD},
            "a has the best mean test accuracy, 0.9025. Worse: c (0.5000). Can't be told apart from the best: b",
        ),
        ({"a": (0.5,), "b": (0.9,)}, "b comes first, with one run each: luck may decide."),
        ({"a": GOOD}, "a: the test accuracy is 0.9000."),
        (
            {"a": GOOD, "b": (0.99, None, 0.99, 0.99)},
            "a: the test accuracy is 0.9000. Not compared: b (1 of 4 runs failed).",
        ),
        (
            {"a": GOOD, "b": (0.9, nan, 0.9, 0.9)},
            "a: the test accuracy is 0.9000. Not compared: b (1 of 4 runs have no",
        ),
        ({"a": (0.9,), "b": (0.9,)}, "a and b come first, with one run each"),
        ({"a": GOOD, "b": GOOD}, "No difference shown: a and b have the same test accuracy with every seed"),
        ({"a": (0.9,) * 3, "b": (0.1,) * 3}, "a is better than b"),
        ({"a": (None,)}, "No variant has a test accuracy for all of its runs."),
    ],
)
def test_the_first_sentence_is_the_result(results, says):
    assert headline(experiment(results)).startswith(says)


def test_less_loss_is_better():
    found = experiment({"a": BAD, "b": GOOD}, "loss")
    assert headline(found) == "b is better than a: its mean test loss is 0.1000."


@pytest.mark.slow
@pytest.mark.parametrize(
    ("means", "deviations"),
    [
        ([0.95] * 7 + [0.78], [0.01] * 8),
        ([0.95] + [0.78] * 7, [0.01] * 8),
        ([0.95] * 7 + [0.78], [0.005] * 7 + [0.02]),
        ([0.95] * 6 + [0.5, 0.78], [0.01] * 6 + [0.3, 0.01]),
        ([0.95] * 4 + [0.5] * 3 + [0.78], [0.01] * 4 + [0.07] * 3 + [0.01]),
    ],
    ids=["one behind", "one ahead", "the one behind is noisy", "another one is unstable", "three others are noisy"],
)
def test_of_eight_methods_with_three_seeds_78_percent_is_worse_than_95(means, deviations):
    values = np.random.default_rng(0).normal(means, deviations, size=(3, 8)).T.clip(0, 1)
    found = experiment({f"m{place}": each.tolist() for place, each in enumerate(values)})
    assert not headline(found).startswith("No difference")
    for row, mean in zip(found.rows, means, strict=True):
        assert mean == 0.5 or (verdict(found, row) == "worse") == (mean == 0.78)


def test_a_lucky_unstable_method_does_not_hide_that_another_one_is_worse():
    found = experiment({"wild": (0.999, 0.72, 0.998, 0.997), "good": GOOD, "bad": (0.8, 0.821, 0.779, 0.8)})
    assert [verdict(found, row) for row in found.ranking] == ["best mean", "no difference shown", "worse"]
    assert "bad: shown to be worse than good, so it is not the best" in notes(found)


def test_a_poor_mean_that_is_undecided_is_explained():
    found = experiment({"good": GOOD, "bad": BAD, "wild": (0.1, 0.9, 0.1, 0.1)})
    assert any(line.startswith("wild: undecided despite a poor mean") for line in notes(found))


@pytest.mark.integration
def test_the_headline_says_whether_more_seeds_would_decide():
    assert "seeds would decide." in headline(experiment({"a": GOOD, "b": (0.89, 0.88, 0.89, 0.87)}))
    assert "even 100 seeds would not decide." in headline(experiment({"a": SAME, "b": GOOD}))
    assert "would" not in headline(experiment({"a": GOOD, "b": GOOD}))


def test_a_spread_of_zero_is_reported():
    assert any("a: all 3 seeds gave the same value" in line for line in notes(experiment({"a": (0.9,) * 3})))


@pytest.mark.integration
def test_steps_until_a_target_are_compared_no_finer_than_they_are_measured(tmp_path):
    """The runs are evaluated every 10 steps, and reach the target at 10, 20 and 40, or never."""
    speeds = {"fast": (4, 4, 4), "next": (2, 2, 2), "slow": (0.8, 0.8, 0.8), "unreliable": (4, 0.1, 4)}
    made = experiment(dict.fromkeys(speeds, GOOD))
    rows = [
        replace(row, outcomes={
            seed: outcome(0.9, write_run(tmp_path / f"{row.name}{seed}", steps=40, speed=speed, with_trace=False))
            for seed, speed in enumerate(speeds[row.name])
        })
        for row in made.rows
    ]  # fmt: skip
    found = replace(made, rows=tuple(rows), measure=Measure("steps", Target("accuracy", 0.55)))
    assert [verdict(found, row) for row in rows] == ["best mean", "no difference shown", "worse", "not comparable"]
    assert min(each.low for each in found.intervals.values()) >= 0
    assert "More seeds would not decide for next" in headline(found)
    assert "unreliable (1 of 3 runs never reached the target)" in headline(found)


def test_a_model_that_was_selected_on_the_test_data_is_named_beside_the_verdict():
    made = experiment({"early": GOOD, "plain": BAD})
    early = replace(made.rows[0], outcomes={seed: outcome(each, selected_on="test") for seed, each in enumerate(GOOD)})
    found = replace(made, rows=(early, made.rows[1]))
    assert "selected the models of early on the test data" in headline(found)
    assert "best mean, selected on test" in tables.text(found)
    assert [each["selected_on_test"] for each in tables.as_json(found)["variants"]] == [True, False]


@pytest.mark.parametrize(("digests", "is_unfair"), [("xy", True), ("xx", False), (("x", ""), False)])
def test_other_test_data_make_a_comparison_unfair(digests, is_unfair):
    found = experiment({"a": BAD, "b": GOOD})
    rows = [
        replace(row, outcomes={seed: replace(each, test_targets=digest) for seed, each in row.outcomes.items()})
        for row, digest in zip(found.rows, digests, strict=True)
    ]
    assert ("Not a fair test: the test data of a" in headline(replace(found, rows=tuple(rows)))) == is_unfair

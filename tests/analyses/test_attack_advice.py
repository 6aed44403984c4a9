"""The conclusion from an attack matrix: nothing is recommended that is not shown to be better than plain averaging."""

from __future__ import annotations

import numpy as np
import pytest
from scipy import stats

from quorate.analyses.attack_advice import summarize_advice
from quorate.analyses.attack_scores import ACCURACY, Criterion

CLEAN = [0.95, 0.94, 0.96]
STOPS = [{"accuracy": 0.0, "loss": None, "stopped": "nan"}] * 3


def advise(attacked, clean=None, criterion=ACCURACY, **other_attacks):
    """Return the advice for values by defence and seed; without an attack, they are `CLEAN` unless given."""

    def row(values):
        runs = {
            name: [v if isinstance(v, dict) else {criterion.name: v} for v in each] for name, each in values.items()
        }
        return {name: {"runs": each} for name, each in runs.items()}

    free = {name: CLEAN[: len(each)] for name, each in attacked.items()} | (clean or {})
    rows = {"none": free, "x": attacked, **other_attacks}
    return summarize_advice({"iid": {name: row(each) for name, each in rows.items()}}, "none", "mean", criterion)


def test_a_clearly_better_defence_is_recommended_with_paired_t_intervals_of_its_gain_and_cost():
    mean, krum, clean = [0.2137, 0.3071, 0.1093], [0.9011, 0.8853, 0.9167], [0.9213, 0.9161, 0.9259]
    found = advise({"mean": mean, "krum": krum}, {"krum": clean})
    assert (found["defence"], found["equally_good"]) == ("krum", [])
    assert (found["worst"], found["cost"]) == pytest.approx((np.mean(krum), 0.95 - np.mean(clean)))
    for name, pair in {"gain": (krum, mean), "cost": (CLEAN, clean)}.items():
        shown = found["defences"]["krum"][name]
        low, high = stats.ttest_rel(*pair).confidence_interval(shown["level"])
        assert (shown["low"], shown["high"]) == pytest.approx((low, high))
        assert f"({100 * shown['level']:g} % interval: {100 * low:.1f} to {100 * high:.1f})" in found["sentence"]
    assert "Without an attack, it costs 2.9 points" in found["sentence"]


@pytest.mark.parametrize(
    ("attacked", "words"),
    [
        ({"mean": [0.21, 0.21, 0.21], "median": [0.21, 0.21, 0.21]}, "so none helps"),
        ({"mean": [0.6, 0.7, 0.65], "median": [0.4, 0.5, 0.41]}, "so none helps"),
        ({"mean": [0.6, 0.8, 0.5], "caf": [0.8, 0.75, 0.7]}, "may be luck; --seeds"),
        ({"mean": [0.1], "caf": [0.9]}, "One seed can't show a difference"),
        ({"mean": [0.94, 0.93, 0.95], "caf": CLEAN}, "No attack hurt plain averaging"),
        ({"mean": STOPS, "caf": [0.1, 0.101, 0.102]}, "No defence helps"),
        ({"mean": [{"failed": "why"}] * 3, "caf": CLEAN}, "plain averaging could not be measured"),
        ({"mean": STOPS}, "Add one with --defence"),
    ],
)
def test_nothing_is_recommended_without_evidence(attacked, words):
    found = advise(attacked)
    assert found["defence"] is None
    assert words in found["sentence"]
    assert "Take" not in found["sentence"]


@pytest.mark.integration
def test_defences_that_are_no_better_than_averaging_are_rarely_recommended():
    random = np.random.default_rng(0)
    tables = [{name: random.normal(0.6, 0.05, 3).tolist() for name in ("mean", *"abcd")} for _ in range(60)]
    assert sum(advise(each)["defence"] is not None for each in tables) <= 2


def test_defences_that_can_not_be_told_apart_are_named_together():
    found = advise({"mean": STOPS, "a": [0.9, 0.92, 0.91], "b": [0.91, 0.9, 0.905], "c": [0.5, 0.51, 0.52]})
    assert (found["defence"], found["equally_good"]) == ("a", ["b"])
    assert "`b` is better than averaging, too, and can't be told apart" in found["sentence"]
    assert "which stops 3 of 3 runs" in found["sentence"]


def test_a_backdoor_counts_as_a_loss_and_a_missing_run_is_no_advantage():
    opened, failed = [{"accuracy": 0.95, "triggered": 0.9}] * 3, [{"failed": "why"}] * 3
    found = advise(
        {"mean": STOPS, "a": CLEAN, "b": CLEAN, "c": [0.7, 0.71, 0.72]},
        backdoor={"mean": opened, "a": opened, "b": failed, "c": CLEAN},
    )
    assert (found["defence"], found["defences"]["a"]["attack"]) == ("c", "backdoor")
    assert "does not withstand all attacks. Not judged, because some runs could not start: `b`." in found["sentence"]


def test_a_diverged_regression_counts_as_the_untrained_model():
    error, clean = Criterion("mse", higher=False, is_share=False, untrained=4.0), [0.1, 0.11, 0.12]
    attacked = {"mean": [1e30, None, 7.0], "good": [0.2, 0.21, 0.23], "bad": [3.0, 3.1, 3.3]}
    found = advise(attacked, dict.fromkeys(attacked, clean), error)
    assert (found["defence"], found["equally_good"], found["defences"]["mean"]["worst"]) == ("good", [], 4.0)
    assert "does not improve the untrained" in advise(attacked, {"mean": [5.0] * 3}, error)["sentence"]

"""Metrics of predictions on one machine, which take the same stages as those of several parties."""

from __future__ import annotations

import math

import pytest
import torch
from sklearn.metrics import roc_auc_score

import quorate
from quorate.core.errors import QuorateError
from tests.loops.parties.predictions import compute_c_index, draw_rows, pool_rows, require_pooled_result

SCALES = {
    "logits": lambda x: x,
    "an untrained model": lambda x: 0.5 - 1e-4 * (-x).exp(),
    "saturated probabilities": lambda x: (30 * x).sigmoid(),
    "probabilities that only float64 tells apart": lambda x: (21 + x.double()).sigmoid(),
    "neighbours in float64": lambda x: 1e15 + 30 * x.double(),
    "hazards": lambda x: (10 * x).exp(),
    "an outlier": lambda x: x.index_fill(0, torch.tensor(0), math.inf) * 1e-20,
    "few values": lambda x: x.round(),
}


@pytest.mark.parametrize("rows", [40, 3000])
def test_all_metrics_are_those_of_scikit_learn_and_harrell(rows):
    part = draw_rows(1, rows)
    require_pooled_result(pool_rows(*part), [part])


@pytest.mark.parametrize("scale", SCALES)
@pytest.mark.parametrize("rows", [200, 2000])
def test_the_bins_follow_scores_and_times_of_any_scale(scale, rows):
    labels, probabilities, times, events = draw_rows(2, rows)
    scores = SCALES[scale](probabilities.logit() - 1)
    times = (1e9 + 1e8 * times) if scale == "hazards" else (12 * times).ceil()
    metrics = {"auc": quorate.Auc(labels, scores), "c_index": quorate.CIndex(times, events, scores)}
    expected = {"auc": roc_auc_score(labels, scores.nan_to_num()), "c_index": compute_c_index(times, events, scores)}
    result = quorate.pool_metrics(metrics, samples=rows)
    assert result == pytest.approx(expected, abs=0.005)
    assert all(abs(result[name] - expected[name]) <= each.max_error + 1e-9 for name, each in metrics.items())


def test_rows_that_are_censored_before_the_first_event_are_compared_with_none():
    c_index = quorate.CIndex([0, 0, 1, 2, 3], [0, 0, 1, 1, 0], [9, 9, 3, 2, 1])
    assert quorate.pool_metrics(c_index=c_index, samples=5) == {"c_index": 1.0}


def test_the_calibration_error_is_weighted_by_rows():
    calibration = quorate.Calibration([0, 0, 1, 1], [0.0, 0.2, 0.4, 1.0], bins=5)
    assert quorate.pool_metrics(error=calibration, samples=4)["error"] == pytest.approx((0.2 + 0.6) / 4, abs=1e-6)
    assert calibration.curve.rows.tolist() == [2, 1, 0, 0, 1]


@pytest.mark.parametrize(("labels", "scores"), [([1, 1], [0.1, 0.2]), ([0, 1], [0.1, math.nan]), ([], [])])
def test_an_undefined_metric_is_nan(labels, scores):
    auc = quorate.Auc(labels, scores)
    assert math.isnan(quorate.pool_metrics(auc=auc, samples=len(labels))["auc"])
    assert math.isnan(auc.max_error)


@pytest.mark.parametrize(
    ("call", "text"),
    [
        (lambda: quorate.Auc([1, 2], [0.1, 0.2]), "from 0 to 1, got 2"),
        (lambda: quorate.Auc([0.1, 0.2], [0, 1]), "from 0 to 1, got 0.1"),
        (lambda: quorate.Auc([0, 1], torch.zeros(2, 2)), r"has the shape \(2, 2\)"),
        (lambda: quorate.Auc(["yes", "no"], [0, 1]), "must be numbers"),
        (lambda: quorate.CIndex([1, 2], [0, 1], [0.5]), "`risks` has 1 rows"),
        (lambda: quorate.CIndex([1, math.nan], [0, 1], [0, 1]), "missing value"),
        (lambda: quorate.ConfusionMatrix([0, 3], [0, 1], classes=3), "from 0 to 2, got 3"),
        (lambda: quorate.ConfusionMatrix([0], [0], classes=1000), "from 2 to 100"),
        (lambda: quorate.Calibration([0, 1], [-1.5, 2.0]), "between 0 and 1"),
        (lambda: quorate.pool_metrics(auc=quorate.Auc([0, 1], [0, 1]), samples=3), "`samples` is 3"),
        (lambda: quorate.pool_metrics(dict.fromkeys("abcd", quorate.CIndex([], [], [])), samples=0), "room for"),
    ],
)
def test_wrong_arguments_are_named(call, text):
    with pytest.raises(QuorateError, match=text):
        call()

"""Held-out rows of parties whose data differ, and their metrics by scikit-learn and by Harrell's definition."""

from __future__ import annotations

import pytest
import torch
from sklearn.calibration import calibration_curve
from sklearn.metrics import confusion_matrix, roc_auc_score

import quorate


def draw_rows(party, count):
    """Return labels, probabilities, times and events; the first party has only one class."""
    draws = torch.Generator().manual_seed(party)
    risks = torch.randn(count, generator=draws) + party - 1
    labels = (risks + torch.randn(count, generator=draws) > 0).long() * bool(party)
    times = torch.empty(count).exponential_(generator=draws) * (-risks).exp()
    censored_at = torch.empty(count).exponential_(generator=draws)
    return labels, risks.sigmoid(), times.minimum(censored_at), times < censored_at


def compute_c_index(times, events, risks):
    is_earlier = (times[:, None] < times) | ((times[:, None] == times) & ~events)
    is_comparable = events[:, None] & is_earlier
    points = (risks[:, None] > risks) + (risks[:, None] == risks) / 2
    return float(points[is_comparable].double().mean())


def pool_rows(labels, probabilities, times, events, **arguments):
    """Return all that a party learns of a validation, as plain numbers."""
    metrics = {
        "auc": quorate.Auc(labels, probabilities),
        "c_index": quorate.CIndex(times, events, probabilities),
        "accuracy": quorate.ConfusionMatrix(labels, probabilities > 0.5, classes=2),
        "calibration": quorate.Calibration(labels, probabilities, bins=4),
    }
    result = quorate.pool_metrics(metrics, samples=len(labels), **arguments)
    curve = metrics["calibration"].curve
    result |= {
        "matrix": metrics["accuracy"].matrix.tolist(),
        "errors": [metrics[each].max_error for each in ("auc", "c_index")],
    }
    return result | {"observed": curve.observed.tolist(), "predicted": curve.predicted.tolist()}


def require_pooled_result(result, parts):
    labels, probabilities, times, events = map(torch.cat, zip(*parts, strict=True))
    expected = {"auc": roc_auc_score(labels, probabilities), "c_index": compute_c_index(times, events, probabilities)}
    for (name, value), error in zip(expected.items(), result["errors"], strict=True):
        assert abs(result[name] - value) <= min(0.005, error + 1e-9), (name, result[name], value, error)
    assert result["matrix"] == confusion_matrix(labels, probabilities > 0.5).tolist()
    assert result["accuracy"] == pytest.approx(float((labels == (probabilities > 0.5)).double().mean()))
    observed, predicted = calibration_curve(labels, probabilities, n_bins=4, strategy="uniform")
    assert result["observed"] == pytest.approx(observed.tolist())
    assert result["predicted"] == pytest.approx(predicted.tolist(), abs=1e-6)

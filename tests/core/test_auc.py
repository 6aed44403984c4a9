"""The exact and the binned AUC, against scikit-learn."""

from __future__ import annotations

import math

import numpy as np
import pytest
import torch
from sklearn.metrics import roc_auc_score

from quorate.core.auc import compute_binned_auc, compute_exact_auc
from tests.tiny import randn


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32, torch.float64])
@pytest.mark.parametrize("decimals", [-2, 0, 6], ids=["all tied", "many ties", "few ties"])
def test_exact_auc_equals_scikit_learn(dtype, decimals):
    is_positive = randn(500, seed=1) > 1
    scores = (randn(500, seed=2) + is_positive).round(decimals=decimals).to(dtype)
    expected = roc_auc_score(is_positive.numpy(), scores.double().numpy())
    assert compute_exact_auc(scores, is_positive) == pytest.approx(expected, abs=1e-14)


@pytest.mark.parametrize("bins", [1, 2, 512])
def test_binned_auc_equals_scikit_learn_with_counts_as_weights(bins):
    counts = np.random.default_rng(0).integers(0, 9, (2, bins)).astype(float)
    expected = roc_auc_score(np.repeat([0, 1], bins), np.tile(np.arange(bins), 2), sample_weight=counts.ravel())
    assert compute_binned_auc(counts) == pytest.approx(expected, abs=1e-14)


@pytest.mark.parametrize(("scores", "labels"), [([], []), ([1, 2], [0, 0]), ([1, 2], [1, 1]), ([1, math.nan], [0, 1])])
def test_auc_is_nan_with_a_missing_class_or_a_nan_score(scores, labels):
    assert math.isnan(compute_exact_auc(torch.tensor(scores), torch.tensor(labels).bool()))

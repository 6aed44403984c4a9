"""The area under the ROC curve: the fraction of (positive, negative) pairs in which the positive scores higher."""

from __future__ import annotations

import math

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor


def compute_binned_auc(counts: NDArray[np.float64]) -> float:
    """Return the AUC of a histogram; NaN unless it has both classes. Pairs within a bin count half.

    Args:
        counts: The numbers (2, bins) of negatives and of positives, by ascending score.
    """
    negatives, positives = counts
    pairs = float(negatives.sum() * positives.sum())
    if pairs <= 0:
        return math.nan
    negatives_below = negatives.cumsum() - negatives / 2
    return float(positives @ negatives_below) / pairs


def compute_exact_auc(scores: Tensor, is_positive: Tensor) -> float:
    """Return the AUC of scores (n,) with boolean labels (n,); NaN if a score is, or a class is missing.

    Each distinct score is a bin, so only ties count half.
    """
    if scores.isnan().any():
        return math.nan
    distinct, bins = scores.unique(return_inverse=True)
    negatives = bins[~is_positive].bincount(minlength=len(distinct))
    positives = bins[is_positive].bincount(minlength=len(distinct))
    return compute_binned_auc(torch.stack([negatives, positives]).cpu().double().numpy())

"""Compare recovered samples with the true ones, and compute the baseline that public samples alone would reach."""

from __future__ import annotations

import math

import torch
from torch import Tensor

from quorate.core.prng import Rand
from quorate.privacy.leakage.image_quality import match, psnr_of_pairs
from quorate.privacy.leakage.prior import Prior

_PICTURES, _ROWS = "PSNR, dB", "atypical values, %"
_TOLERANCE = 0.1  # standard deviations within which a number counts as recovered
_EXACT = 60.0  # dB; no eye sees a difference


def quality_metric(prior: Prior) -> str:
    """Return the name and unit of the reconstruction metric: PSNR for images, matched atypical values for tables."""
    return _PICTURES if prior.picture else _ROWS


def is_exact(quality: float, measure: str) -> bool:
    """Return whether a sample has been recovered completely."""
    return quality >= {_PICTURES: _EXACT, _ROWS: 100.0}.get(measure, math.inf)


def compare(recovered: Tensor, true: Tensor, prior: Prior) -> tuple[Tensor, Tensor, Tensor]:
    """Match recovered samples with true ones.

    Args:
        recovered: (m, ...).
        true: (n, ...).

    Returns:
        The qualities (k,), best first, and the k recovered and k true samples that they belong to, with k = min(m, n).
    """
    quality = pairwise_quality(recovered, true, prior)
    rows, columns = match(quality)
    values, order = quality[rows, columns].sort(descending=True, stable=True)
    return values, recovered[rows[order]], true[columns[order]]


def chance_quality(true: Tensor, count: int, prior: Prior, rand: Rand) -> float:
    """Return the baseline: the best reconstruction quality that guessing reaches without seeing any update.

    The guesses are the mean and the median of the public samples, or as many random public samples as an attack
    returns.
    """
    chosen = torch.randperm(len(prior.x), generator=rand.generator())[:count]
    median = prior.x.flatten(1).median(0).values.view(1, *prior.mean.shape)
    guesses = (prior.mean.unsqueeze(0).to(true.dtype), median, prior.x[chosen])
    return max(float(compare(guess, true, prior)[0][0]) for guess in guesses)


def pairwise_quality(recovered: Tensor, true: Tensor, prior: Prior) -> Tensor:
    """Return the reconstruction quality (m, n) of each pair of a recovered and a true sample.

    Images are compared by PSNR. In a table, most columns have the same value in almost every row. So only the columns
    in which the recovered or the true row differs from the median count: the result is the percentage of these in which
    both rows agree (the Jaccard index). Numeric values agree within a tenth of their standard deviation; in a binary
    column, the nearer of the two values is taken.

    Source: Vero, Balunovic, Dimitrov and Vechev, "TabLeak: tabular data leakage in federated learning", ICML 2023,
    section 5, which compares with such a tolerance, but counts all columns.
    """
    if prior.picture:
        return psnr_of_pairs(recovered, true, prior.peak)
    known = prior.x.double().flatten(1)
    low, high, median = known.min(0).values, known.max(0).values, known.median(0).values
    binary = ((known == low) | (known == high)).all(0)
    tolerance = torch.where(binary, (high - low) / 2, _TOLERANCE * known.std(0, correction=0)).clamp_min(1e-12)
    first, second = recovered.double().flatten(1), true.double().flatten(1)
    atypical = (second - median).abs() >= tolerance
    rows = list[Tensor]()
    for each in first:
        counted = atypical | ((each - median).abs() >= tolerance)
        right = counted & ((each - second).abs() < tolerance)
        rows.append(right.sum(1) / counted.sum(1).clamp_min(1))
    return torch.stack(rows) * 100

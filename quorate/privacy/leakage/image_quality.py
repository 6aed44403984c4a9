"""Image quality: peak signal-to-noise ratio (PSNR), structural similarity (SSIM), and matching of recovered samples."""

from __future__ import annotations

import math

import torch
from scipy.optimize import linear_sum_assignment
from torch import Tensor
from torch.nn import functional

from quorate.core.errors import DataError

HIGHEST = 144.0
"""The highest PSNR reported, in dB; larger values are beyond the resolution of float32 (2^-24) and are clamped."""
_WINDOW, _SIGMA = 11, 1.5
_K1, _K2 = 0.01, 0.03


def psnr_of_pairs(recovered: Tensor, true: Tensor, peak: float = 1.0) -> Tensor:
    """Return the PSNR (m, n) in dB of each of m recovered samples (m, ...) with each of n true ones (n, ...).

    It is 10 log10(peak^2 / mean squared error), at most 144. From 30 dB on, an image looks like the true one.

    Source: Gonzalez and Woods, "Digital image processing", 4th edition, 2018, section 8.1.

    Args:
        peak: the largest possible minus the smallest possible value.
    """
    first, second = recovered.double().flatten(1), true.double().flatten(1)
    distances = torch.cdist(first, second, compute_mode="donot_use_mm_for_euclid_dist")
    return _decibels(distances.square() / first.shape[1], peak)


def ssim(recovered: Tensor, true: Tensor, peak: float = 1.0) -> Tensor:
    """Return the mean structural similarity (n,): 1 for equal images, about 0 for unrelated ones.

    Source: Wang, Bovik, Sheikh and Simoncelli, "Image quality assessment: from error visibility to structural
    similarity", IEEE Transactions on Image Processing 13(4), 2004, section III.B, equation 13; a Gaussian window of
    11 x 11 with a standard deviation of 1.5, which lies inside the image everywhere.

    Args:
        recovered: (n, channels, height, width), at least 11 pixels high and wide.
        true: the same shape.
        peak: see `psnr_of_pairs`.

    Raises:
        DataError: if the shapes differ, or are not those of large enough images.
    """
    _require_same_shape(recovered, true)
    if true.dim() != 4 or min(true.shape[2:]) < _WINDOW:
        raise DataError(
            f"SSIM compares images (n, channels, height, width) of at least {_WINDOW} x {_WINDOW} pixels; "
            f"got {tuple(true.shape)}",
            "use `psnr_of_pairs`",
        )
    x, y = recovered.double().flatten(0, 1).unsqueeze(1), true.double().flatten(0, 1).unsqueeze(1)
    place = torch.arange(_WINDOW, dtype=torch.float64) - _WINDOW // 2
    bell = torch.exp(-place.square() / (2 * _SIGMA**2))
    window = torch.outer(bell, bell)[None, None] / bell.sum() ** 2

    def mean(image: Tensor) -> Tensor:
        """Return the local means of an image, weighted by the sliding window."""
        return functional.conv2d(image, window)

    mean_x, mean_y = mean(x), mean(y)
    variance_x, variance_y = mean(x * x) - mean_x.square(), mean(y * y) - mean_y.square()
    covariance = mean(x * y) - mean_x * mean_y
    c1, c2 = (_K1 * peak) ** 2, (_K2 * peak) ** 2
    similarity = (2 * mean_x * mean_y + c1) * (2 * covariance + c2)
    similarity /= (mean_x.square() + mean_y.square() + c1) * (variance_x + variance_y + c2)
    return similarity.flatten(1).mean(1).view(true.shape[:2]).mean(1)


def match(quality: Tensor) -> tuple[Tensor, Tensor]:
    """Match recovered samples to true ones, by the assignment with the largest total quality.

    Recovered batches have no order. Source: Kuhn, "The Hungarian method for the assignment problem", Naval Research
    Logistics Quarterly 2, 1955.

    Args:
        quality: (m, n), quality of each pair of a recovered and a true sample.

    Returns:
        The indices of the matched recovered samples and of the matched true samples, each (min(m, n),).
    """
    rows, columns = linear_sum_assignment(quality.double().numpy(), maximize=True)
    return torch.from_numpy(rows), torch.from_numpy(columns)


def _decibels(error: Tensor, peak: float) -> Tensor:
    """Convert a mean squared error to PSNR in dB, clamped at `HIGHEST`."""
    return (10 * torch.log10(peak**2 / error)).nan_to_num(-math.inf, HIGHEST).clamp(max=HIGHEST)


def _require_same_shape(recovered: Tensor, true: Tensor) -> None:
    if recovered.shape != true.shape:
        raise DataError(
            f"recovered and true samples must have the same shape, but have {tuple(recovered.shape)} and"
            f" {tuple(true.shape)}",
            "reshape the recovered ones to the true ones' shape",
        )

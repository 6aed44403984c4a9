"""Feature matching: the maximum mean discrepancy (MMD) says how far apart two distributions of activations are.

An adversary who knows activations of its own samples, but not which of them belong together with observed ones, can
still compare both as a whole. The discrepancy is 0 if and only if the distributions are equal.

Sources: Gretton, Borgwardt, Rasch, Schoelkopf and Smola, "A kernel two-sample test", JMLR 13, 2012, lemma 6; Li,
Swersky and Zemel, "Generative moment matching networks", ICML 2015, for the sum of kernels of several widths.
"""

from __future__ import annotations

import torch
from torch import Tensor

from quorate.core.errors import DataError

_WIDTHS = (0.25, 1.0, 4.0)  # in multiples of the median squared distance


def median_distance(x: Tensor) -> float:
    """Return the median squared distance between different rows of x (n, ...), a width for `discrepancy`."""
    rows = x.detach().flatten(1)
    apart = torch.pdist(rows).square()
    return max(float(apart.median()), 1e-12) if len(apart) else 1.0


def discrepancy(x: Tensor, y: Tensor, width: float) -> Tensor:
    """Return the unbiased estimate of the squared MMD, differentiable in both samples; it may be just below 0.

    Args:
        x: (n, ...), at least 2 rows.
        y: (m, ...), at least 2 rows of the same shape.
        width: median squared distance of rows; see `median_distance`.

    Raises:
        DataError: if one of them has fewer than 2 rows.
    """
    if min(len(x), len(y)) < 2:
        raise DataError(
            f"the maximum mean discrepancy needs at least 2 samples on each side; got {len(x)} and {len(y)}"
        )
    x, y = x.flatten(1), y.flatten(1)

    def kernel(a: Tensor, b: Tensor) -> Tensor:
        """Return the sum of Gaussian kernels of several bandwidths between all rows of `a` and of `b`."""
        squared = (a.square().sum(1)[:, None] + b.square().sum(1) - 2 * a @ b.T).clamp_min(0)
        return torch.stack([torch.exp(-squared / (width * each)) for each in _WIDTHS]).sum(0)

    def mean_kernel_within(a: Tensor) -> Tensor:
        """Return the mean kernel value over all pairs of different rows."""
        similar = kernel(a, a)
        return (similar.sum() - similar.diagonal().sum()) / (len(a) * (len(a) - 1))

    return mean_kernel_within(x) + mean_kernel_within(y) - 2 * kernel(x, y).mean()

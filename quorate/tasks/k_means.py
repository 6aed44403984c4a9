"""K-means as gradient descent on the centroids: an unsupervised, non-convex task.

Source: Wang, Tuor, Salonidis, Leung, Makaya, He and Chan, "When edge meets learning: adaptive control for
resource-constrained distributed machine learning", INFOCOM 2018, table I, there with a factor of 1/2.
"""

from __future__ import annotations

from pathlib import Path

import torch
from torch import Tensor, nn

from quorate.core.errors import DataError, RecipeError
from quorate.core.prng import Rand
from quorate.tasks import Task, TaskProperties
from quorate.tasks.data.linear_rows import Precision, load_rows, require_l2


class Centroids(nn.Module):
    """Squared distances of samples to centroids, (n, features) -> (n, k)."""

    def __init__(self, start: Tensor) -> None:
        super().__init__()
        self.centroids = nn.Parameter(start.clone())

    def forward(self, x: Tensor) -> Tensor:
        """Return the squared Euclidean distances (n, k) of the samples (n, features) to the centroids."""
        return (x.unsqueeze(-2) - self.centroids).square().sum(dim=-1)


@TaskProperties(has_category_weights=True)
def k_means(
    *,
    data: Path | None = None,
    file: str = "libsvm/a9a",
    test_file: str = "libsvm/a9a.t",
    features: int = 123,
    l2: float = 0.0,
    clusters: int = 4,
    samples: int = 2000,
    dtype: Precision = "float64",
) -> Task:
    """Minimise the mean over samples of min_k |x - w_k|^2; the w_k start at fixed, distinct training samples.

    Args:
        data: the data folder.
        file: the training samples in LIBSVM's format, inside the folder; `generated` needs no files.
        test_file: the test samples.
        features: number of input features.
        l2: the coefficient of |w|^2 / 2 in the loss; it pulls the centroids towards the origin.
        clusters: number k of centroids, and of clusters in generated samples.
        samples: number of training samples, if the file is `generated`.
        dtype: floating-point type of the samples and the centroids.

    Returns:
        A task with x (n, features), y (n,), int64, which the loss ignores, and outputs (n, k).

    Raises:
        RecipeError: if a number is out of range.
        DataError: if a file is missing or invalid, or has fewer distinct samples than clusters.
    """
    require_l2(l2)
    if clusters < 1:
        raise RecipeError(f"`clusters` is the number of centroids, at least 1; got {clusters}", "clusters = 4")
    train, test = load_rows(
        data, file=file, test_file=test_file, features=features, samples=samples, groups=clusters, dtype=dtype
    )
    start = train.x.new_zeros(clusters, features) if train.absent else _distinct_samples(train.x, clusters, file)
    return Task(model=lambda: Centroids(start), loss=nearest_loss, train=train, test=test, l2=l2)


def nearest_loss(output: Tensor, y: Tensor) -> Tensor:
    """Return the mean squared distance to the nearest centroid.

    Args:
        output: (n, k), squared distances.
        y: ignored.
    """
    return output.min(dim=1).values.mean()


def _distinct_samples(x: Tensor, k: int, file: str) -> Tensor:
    """Draw k distinct samples in a fixed pseudo-random order; raise `DataError` if there are fewer."""
    shuffled = x[torch.randperm(len(x), generator=Rand(0).fold("k_means").generator())]
    remaining = torch.ones(len(x), dtype=torch.bool)
    chosen: list[Tensor] = []
    while len(chosen) < k:
        if not remaining.any():
            raise DataError(f"`{file}` has only {len(chosen)} distinct samples", f"clusters = {len(chosen)}")
        chosen.append(shuffled[int(remaining.int().argmax())])
        remaining &= (shuffled != chosen[-1]).any(dim=1)
    return torch.stack(chosen)

"""Label inference in split learning: recover labels from the loss derivatives that a sample's owner sends.

For the cross-entropy, the derivative by a sample's outputs is its probabilities minus the one-hot label, so its
direction is that of the label, and its norm is larger for the label that is rarer.

Sources: Li, Sun, Yang, Gao, Zhang, Xie, Smith and Wang, "Label leakage and protection in two-party split learning",
ICLR 2022, for norm and direction with two labels; Liu, Lyu, Cui and Tao, "Similarity-based label inference attack
against training and inference of split learning", arXiv 2203.05222, for clusters of derivatives or activations;
Erdogan, Kupcu and Cicek, "UnSplit: data-oblivious model inversion, model stealing, and label inference attacks against
split learning", WPES 2022, for the comparison with the derivative of each possible label.
"""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor

_ROUNDS = 50  # of k-means, which ends earlier if no sample changes its cluster


def norm_scores(derivatives: Tensor) -> Tensor:
    """Return the norm of each sample's derivative (n, ...): the larger, the more likely the rarer of two labels."""
    found: Tensor = derivatives.double().flatten(1).norm(dim=1)
    return found


def direction_scores(derivatives: Tensor, known: Tensor) -> Tensor:
    """Return the cosine (n,) of each sample's derivative (n, ...) with that of a sample whose label is known (...)."""
    return _unit_rows(derivatives) @ _unit_rows(known.unsqueeze(0))[0]


def cluster_labels(vectors: Tensor, known: Tensor, classes: int, *, directions: bool = True) -> Tensor:
    """Return the guessed label of each sample (n,), by k-means from one sample of each class whose label is known.

    Args:
        vectors: (n, ...), derivatives or activations.
        known: (classes,), positions of the known samples, by label; -1 for a class without one.
        directions: compare directions only, as is best for derivatives; else distances, for activations.
    """
    points = _unit_rows(vectors) if directions else vectors.double().flatten(1)
    labels = torch.arange(classes)[known >= 0]
    centres = points[known[known >= 0]]
    found = torch.cdist(points, centres).argmin(1)
    for _ in range(_ROUNDS):
        members = [points[found == each] for each in range(len(centres))]
        centres = torch.stack([own.mean(0) if len(own) else old for own, old in zip(members, centres, strict=True)])
        if directions:
            centres = _unit_rows(centres)
        moved = torch.cdist(points, centres).argmin(1)
        if torch.equal(moved, found):
            break
        found = moved
    return labels[found]


def match_labels(derivative_of: Callable[[Tensor], Tensor], derivatives: Tensor, classes: int) -> Tensor:
    """Infer labels (n,): for each sample, pick the label whose predicted derivative is closest to the observed one.

    Args:
        derivative_of: labels (n,) -> derivatives (n, ...) that samples with these labels would have.
        derivatives: (n, ...), observed.
    """
    distances = [
        (derivative_of(torch.full((len(derivatives),), label)) - derivatives).flatten(1).norm(dim=1)
        for label in range(classes)
    ]
    found: Tensor = torch.stack(distances).argmin(0)
    return found


def _unit_rows(vectors: Tensor) -> Tensor:
    """Flatten each sample and normalise it to length 1, giving (n, k)."""
    rows = vectors.double().flatten(1)
    found: Tensor = rows / rows.norm(dim=1, keepdim=True).clamp_min(1e-300)
    return found

"""Bounds on leakage: how well the best possible membership inference attack can do.

The success probability of membership inference is that of telling a member from another sample, if both are equally
likely: 1/2 by guessing. With the total variation TV between what the adversary sees of a member and of another sample,
the best attack reaches 1/2 + TV / 2. All information is in nats.

- Lower bounds come from the generalisation gap: the mean loss of others minus that of members. That of Del Grosso,
  Pichler and Piantanida, "Bounding information leakage in machine learning", arXiv 2105.03875, theorem 2, holds for
  losses of either sign. If none is negative, twice the excess over 1/2 can be reached: Yeom, Giacomelli, Fredrikson and
  Jha, "Privacy risk in machine learning", CSF 2018, theorem 2. Their adversary guesses at random, in proportion to the
  loss. So it is a mixture of thresholds, the best of which does as well.
- Upper bounds come from mutual information, by the inequalities of Pinsker, and of Bretagnolle and Huber; and
  from differential privacy, by Kairouz, Oh and Viswanath, "The composition theorem for differential privacy", ICML
  2015, theorem 2.1.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise
from math import exp, expm1, inf, log, log1p, sqrt
from typing import Literal

import torch
from torch import Tensor

from quorate.core.errors import DataError, RecipeError

_MISSED = 0.05  # probability that a confidence interval misses the true value


@dataclass(frozen=True)
class Success:
    """A success probability of membership inference, or a bound on it, for a table or a plot.

    Args:
        name: name of the attack or bound.
        kind: "lower bound" and "upper bound" hold for the best attack.
        value: the success probability, in [0.5, 1].
        low: lower end of the 95 % confidence interval; equal to `value` for a bound that needs none.
        high: upper end of the confidence interval.
    """

    name: str
    kind: Literal["lower bound", "attack", "upper bound"]
    value: float
    low: float
    high: float


def attack_and_bounds(
    members: Tensor,
    others: Tensor,
    *,
    limit: float | None = None,
    information: float | None = None,
    epsilon: float | None = None,
    delta: float = 0.0,
) -> list[Success]:
    """Return the lower bounds, the measured success of the loss threshold attack, and the upper bounds, in order.

    Args:
        members: (m,), losses of training samples, none negative.
        others: (n,), losses of samples that were not used in training.
        limit: value at which losses are clipped; None: the limit that gives the best bound.
        information: upper bound on the mutual information of a record and the parameters, in nats.
        epsilon: epsilon of the training run's record-level differential privacy.
        delta: delta of the same guarantee.

    Raises:
        DataError: if a loss is negative or NaN, or there are none.
        RecipeError: if a limit, epsilon, delta or information is out of range.
    """
    chosen = best_limit(members, others) if limit is None else limit
    strong = gap_bound(members, others, chosen)
    weak = min(strong, del_grosso_bound(members, others, chosen))  # that of a negative gap is of no loss threshold
    _, attack = threshold_attack(members, others)
    margin = sum(sqrt(log(4 / _MISSED) / (2 * len(each))) for each in (members, others)) / 2
    found = [
        Success("generalisation gap (Del Grosso et al.)", "lower bound", weak, weak, weak),
        Success("generalisation gap (Yeom et al.)", "lower bound", strong, strong, strong),
        Success("loss threshold", "attack", attack, max(0.5, attack - margin), min(1.0, attack + margin)),
    ]
    if information is not None:
        value = success_of_information(information)
        found.append(Success("mutual information", "upper bound", value, value, value))
    if epsilon is not None:
        value = success_of_privacy(epsilon, delta)
        found.append(Success("differential privacy", "upper bound", value, value, value))
    return found


def threshold_attack(members: Tensor, others: Tensor) -> tuple[float, float]:
    """Return the best loss threshold, and the success probability of calling samples at or below it members.

    The success is measured on the samples that were used to choose the threshold, so it is never less than their
    `gap_bound`. The true value lies within the interval of `attack_and_bounds` (Dvoretzky, Kiefer and Wolfowitz, 1956).
    """
    thresholds, difference = _cdf_difference(members, others)
    best = int(difference.argmax())
    if difference[best] <= 0:
        return -inf, 0.5
    return float(thresholds[best]), 0.5 + float(difference[best]) / 2


def generalisation_gap(members: Tensor, others: Tensor, limit: float = inf) -> float:
    """Return the mean loss of non-members minus that of members, with losses clipped at `limit`."""
    _require_losses(members, others)
    if not limit > 0:
        raise RecipeError(
            f"`limit`, the value at which losses are clipped, must be positive; got {limit}", "limit = 1.0"
        )
    return float(others.double().clamp(max=limit).mean() - members.double().clamp(max=limit).mean())


def del_grosso_bound(members: Tensor, others: Tensor, limit: float) -> float:
    """Return the success probability that some attack reaches at least: 1/2 + |gap| / (4 limit)."""
    return 0.5 + abs(generalisation_gap(members, others, limit)) / (4 * limit)


def gap_bound(members: Tensor, others: Tensor, limit: float) -> float:
    """Return the success probability that the loss threshold attack reaches at least: 1/2 + gap / (2 limit)."""
    return 0.5 + max(0.0, generalisation_gap(members, others, limit)) / (2 * limit)


def best_limit(members: Tensor, others: Tensor) -> float:
    """Return the loss clipping limit that maximises `gap_bound`; it is one of the losses, or 1 if all are 0."""
    thresholds, difference = _cdf_difference(members, others)
    widths = thresholds.diff(prepend=thresholds.new_zeros(1))
    before = torch.cat([difference.new_zeros(1), difference[:-1]])  # from each threshold to the next, it is constant
    means = (before * widths).cumsum(0) / thresholds.clamp(min=1e-300)
    means[thresholds <= 0] = -inf
    return float(thresholds[int(means.argmax())]) or 1.0


def _cdf_difference(members: Tensor, others: Tensor) -> tuple[Tensor, Tensor]:
    """Return the sorted distinct losses and, at each, the members' empirical CDF minus the non-members'."""
    _require_losses(members, others)
    members, others = members.double().sort().values, others.double().sort().values
    thresholds = torch.cat([members, others]).unique()
    caught, mistaken = (
        torch.searchsorted(each, thresholds, right=True).double() / len(each) for each in (members, others)
    )
    return thresholds, caught - mistaken


def _require_information(information: float) -> None:
    """Raise `RecipeError` if the mutual information is negative or NaN."""
    if not information >= 0:
        raise RecipeError(f"mutual information must not be negative; got {information}", "information = 0.1")


def _require_privacy(epsilon: float, delta: float) -> None:
    """Raise `RecipeError` unless epsilon is non-negative and delta is in [0, 1]."""
    if not epsilon >= 0 or not 0 <= delta <= 1:
        raise RecipeError(
            f"epsilon must not be negative, and delta must be in [0, 1]; got {epsilon} and {delta}",
            "epsilon = 1.0, delta = 1e-5",
        )


def _require_losses(members: Tensor, others: Tensor) -> None:
    """Raise `DataError` unless both sets of losses are non-empty, finite and non-negative."""
    if not len(members) or not len(others):
        raise DataError(
            f"the bounds need losses of both members and non-members, but got {len(members)} and {len(others)}",
            "give samples of the training data, and samples that were not used in training",
        )
    for each in (members, others):
        refused = each[~((each >= 0) & each.isfinite())]
        if len(refused):
            raise DataError(
                f"the bounds need losses that are finite and not negative; got {float(refused[0])}",
                "use the Brier score, or a cross-entropy",
            )


def success_of_information(information: float) -> float:
    """Return the upper bound on the success probability of membership inference, given the mutual information.

    Args:
        information: the mutual information of a record and what the adversary sees, or an upper bound on it, in nats.
            For independent records, its mean over the n records is at most that of all data, divided by n.
    """
    _require_information(information)
    return 0.5 + min(sqrt(information / 2), sqrt(-expm1(-information))) / 2


def success_of_privacy(epsilon: float, delta: float = 0.0) -> float:
    """Return the highest success probability of membership inference under (epsilon, delta)-differential privacy."""
    _require_privacy(epsilon, delta)
    return min(1.0, (1 + delta * exp(-epsilon)) / (1 + exp(-epsilon)))


def true_positive_rate_of_privacy(epsilon: float, delta: float, false_positive_rate: float) -> float:
    """Return the highest true-positive rate at a false-positive rate under (epsilon, delta)-differential privacy."""
    _require_privacy(epsilon, delta)
    if not 0 <= false_positive_rate <= 1:
        raise RecipeError(f"the false-positive rate must be in [0, 1]; got {false_positive_rate}", "0.01")
    few = exp(min(epsilon, 700.0)) * false_positive_rate + delta
    many = 1 - exp(-epsilon) * (1 - delta - false_positive_rate)
    return min(1.0, few, many)


def area_of_privacy(epsilon: float, delta: float = 0.0) -> float:
    """Return the largest area under the ROC curve of membership inference under (epsilon, delta)-privacy.

    The highest true-positive rate is linear in the false-positive rate between the corners of its curve.
    """
    _require_privacy(epsilon, delta)
    corners = [0.0, (1 - delta) / (1 + exp(min(epsilon, 700.0))), 1 - delta, 1.0]
    heights = [true_positive_rate_of_privacy(epsilon, delta, rate) for rate in corners]
    return sum(
        (right - left) * (low + high) / 2
        for (left, right), (low, high) in zip(pairwise(corners), pairwise(heights), strict=True)
    )


def record_level_privacy(epsilon: float, delta: float) -> tuple[float, float]:
    """Convert a client-level (epsilon, delta) guarantee into one for changing a single record.

    Changing a record amounts to removing the client's data and adding other data, so the guarantee applies twice.
    """
    _require_privacy(epsilon, delta)
    return 2 * epsilon, min(1.0, delta * (1 + exp(min(epsilon, 700.0))))


def information_of_noise(norm: float, noise: float, numel: int, releases: int = 1) -> float:
    """Return the highest mutual information of data and released sums with Gaussian noise, in nats.

    It is the capacity of parallel Gaussian channels; see Cover and Thomas, "Elements of information theory", section
    9.4.

    Args:
        norm: largest norm of the contribution of the protected data (one record, one client, or all data).
        noise: standard deviation of the noise on each entry.
        numel: number of entries in a sum.
        releases: number of sums; later ones may depend on earlier ones.
    """
    if norm < 0 or noise < 0 or numel < 1 or releases < 0:
        raise RecipeError(
            f"`norm`, `noise` and `releases` must not be negative, and `numel` must be at least 1; got {norm}, {noise},"
            f" {releases}, {numel}",
            "norm = 1.0, noise = 0.1, numel = 1000",
        )
    if not norm or not releases:
        return 0.0
    return releases * numel / 2 * log1p(norm**2 / (numel * noise**2)) if noise else inf


def leverage(x: Tensor) -> Tensor:
    """Return the leverage of each row of a design matrix: the diagonal of X (X^T X)^-1 X^T.

    Args:
        x: (n, d), with a column of ones for an intercept.

    Returns:
        (n,), float64, in [0, 1]; they sum to the rank.
    """
    if x.dim() != 2 or not x.numel() or not x.isfinite().all():
        raise DataError(
            f"the design matrix must have finite entries and the shape (n, d); got {tuple(x.shape)}", "x.flatten(1)"
        )
    left, scales, _ = torch.linalg.svd(x.double(), full_matrices=False)
    kept = scales > scales[0] * max(x.shape) * torch.finfo(scales.dtype).eps
    found: Tensor = left[:, kept].square().sum(1).clamp(max=1.0)
    return found


def information_of_targets(x: Tensor) -> Tensor:
    """Return the exact mutual information I(y_i; solution | X) of each target and a linear regression's solution.

    It is -log(1 - leverage) / 2 for targets with independent Gaussian noise of equal variance, whatever that is;
    infinite if the solution passes through the target. A ridge penalty does not change it: its solution is a linear map
    of the other, and can be undone.

    Args:
        x: (n, d), with a column of ones for an intercept.
    """
    return -torch.log1p(-leverage(x)) / 2

"""The receiver operating characteristic of an attack: true-positive rates at low false-positive rates, and the AUC.

An average says little about privacy: an attack that identifies a few members beyond doubt is worse than one that is
right in 51 % of all cases. See Carlini et al., "Membership inference attacks from first principles", S&P 2022, section
III.B.
"""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

from quorate.core.errors import DataError

_CONFIDENCE = 0.95


class Rate(NamedTuple):
    """A measured value with the ends of its 95 % confidence interval."""

    value: float
    low: float
    high: float


def true_positive_rate(members: Tensor, others: Tensor, false_positive_rate: float) -> Rate:
    """Return an attack's true-positive rate at a given false-positive rate, with its confidence interval.

    The interval assumes independent scores, but no distribution. It covers two errors: that of the fraction of members
    above a threshold (Clopper and Pearson, 1934), and that of the threshold, an order statistic of the non-members'
    scores. So it is wide if there are few non-members: below about 4 / `false_positive_rate`, its lower end is 0.

    Args:
        members: (m,), scores of training samples; the higher, the more likely a member.
        others: (n,), scores of samples that were not used in training.
        false_positive_rate: the highest allowed fraction of non-members taken for members, in (0, 1).

    Raises:
        DataError: if a score is NaN, or there are none.
    """
    _require_scores(members, others)
    from scipy.special import betainc  # (a, b, x) -> P(Beta(a, b) <= x)

    n, tail = len(others), (1 - _CONFIDENCE) / 4  # two sides, two errors
    ranked = others.double().sort(descending=True).values
    above = torch.arange(1, n + 1, dtype=torch.float64).numpy()
    # The false-positive rate at the threshold ranked[k - 1] is at most Beta(k, n - k + 1) distributed.
    below = betainc(above, n - above + 1, false_positive_rate)
    strict, loose = int((below >= 1 - tail).sum()), int((below > tail).sum())
    found = int(false_positive_rate * n + 1e-9)

    value = int((members > ranked[found]).sum()) / len(members) if found < n else 1.0
    surely = int((members > ranked[strict - 1]).sum()) if strict else 0
    perhaps = int((members >= ranked[loose]).sum()) if loose < n else len(members)
    low = clopper_pearson(surely, len(members), 2 * tail).low
    high = clopper_pearson(perhaps, len(members), 2 * tail).high
    return Rate(value, min(low, value), max(high, value))


def clopper_pearson(successes: int, trials: int, error: float = 1 - _CONFIDENCE) -> Rate:
    """Return a success rate with its exact confidence interval, which misses with probability at most `error`."""
    from scipy.special import betaincinv

    low = float(betaincinv(successes, trials - successes + 1, error / 2)) if successes else 0.0
    high = float(betaincinv(successes + 1, trials - successes, 1 - error / 2)) if successes < trials else 1.0
    return Rate(successes / trials, low, high)


def area_under_curve(members: Tensor, others: Tensor) -> Rate:
    """Return the ROC AUC: the probability that a member scores higher than a non-member; ties count half.

    Source of the interval: DeLong, DeLong and Clarke-Pearson, Biometrics 44, 1988.

    Args:
        members: (m,), scores.
        others: (n,), scores.

    Raises:
        DataError: if a score is NaN, or there are none.
    """
    _require_scores(members, others)
    members, others = members.double(), others.double()
    over, under = _fraction_below(members, others), 1 - _fraction_below(others, members)
    value = float(over.mean())
    variance = sum(float(each.var()) / len(each) for each in (over, under) if len(each) > 1)
    margin = 1.96 * variance**0.5
    return Rate(value, max(0.0, value - margin), min(1.0, value + margin))


def _fraction_below(values: Tensor, reference: Tensor) -> Tensor:
    """Return, for each value, the fraction of the reference values that are lower; ties count half."""
    ranked = reference.sort().values
    lower, upper = torch.searchsorted(ranked, values), torch.searchsorted(ranked, values, right=True)
    return (lower + upper).double() / (2 * len(reference))


def _require_scores(members: Tensor, others: Tensor) -> None:
    """Raise `DataError` if either set of scores is empty or contains NaN."""
    if not len(members) or not len(others):
        raise DataError(
            f"evaluating an attack needs both members and non-members, but got {len(members)} and {len(others)}",
            "give samples of the training data, and samples that were not used in training",
        )
    if members.isnan().any() or others.isnan().any():
        raise DataError(
            "the score of a sample is NaN", "look for NaN or huge values in the model's parameters and the data"
        )

"""Membership inference: was a sample part of the training data?

- Loss threshold: samples with a low loss are members. Source: Yeom, Giacomelli, Fredrikson and Jha, "Privacy risk in
  machine learning: analyzing the connection to overfitting", CSF 2018, section III.B.
- LiRA, the likelihood-ratio attack: is the model's confidence in a sample typical for models that were trained on it,
  or for others? Shadow models show both. Source: Carlini, Chien, Nasr, Song, Terzis and Tramer, "Membership inference
  attacks from first principles", S&P 2022, section IV.C.
"""

from __future__ import annotations

import torch
from torch import Tensor
from torch.utils.data import ConcatDataset

from quorate.core.errors import DataError
from quorate.core.prng import Rand
from quorate.privacy.leakage import Finding, Knowledge
from quorate.privacy.leakage.roc import Rate, area_under_curve, true_positive_rate
from quorate.privacy.leakage.sample_losses import adversary_training, confidence, per_sample_losses
from quorate.privacy.leakage.shadow_models import ShadowLosses, shadow_losses
from quorate.tasks import Data
from quorate.tasks.data.reading import load_into_memory
from quorate.tasks.data.samples import Samples

_PRIOR = 16  # weight, in shadow models, of the pooled variance in each sample's variance estimate
FALSE_POSITIVE_RATES = (0.001, 0.01)


def attacks(
    parameters: Tensor,
    knowledge: Knowledge,
    members: Data,
    others: Data,
    rand: Rand,
    shadows: int = 64,
    *,
    party: str = "anyone with the model",
    start: Tensor | None = None,
) -> list[Finding]:
    """Run two membership inference attacks on a trained model: the loss threshold and LiRA.

    The adversary has all samples, and guesses which are members. Shadow models are trained on half of them, so these
    should be about twice as many as the model's training data.

    Args:
        parameters: (d,), parameters of the attacked model.
        knowledge: the model's recipe; `epochs` counts the whole training run.
        members: samples that the model was trained on.
        others: samples of the same kind that it was not trained on.
        rand: random stream for the shadow models.
        shadows: number of shadow models, even; 0: no LiRA.
        party: the party that has the model.
        start: (d,), the initial parameters, if the adversary knows them.

    Returns:
        For each attack, the true-positive rates at 0.1 % and at 1 % false positives, and the area under the ROC curve.

    Raises:
        DataError: if there are no members or no others, or the parameters don't fit the model.
        RecipeError: if the number of shadow models is odd or less than 4.
        TaskError: if the model fails, or the training of shadow models diverges.
    """
    samples = concatenate_samples(members, others)
    losses = per_sample_losses(adversary_training(knowledge, samples, rand), parameters, samples)
    found = evaluate_membership_scores("loss threshold", party, -losses, len(members))
    if shadows:
        shown = shadow_losses(knowledge, samples, rand.fold("shadow models"), shadows, start)
        found += evaluate_membership_scores("LiRA", party, likelihood_ratio(losses, shown), len(members))
    return found


def likelihood_ratio(losses: Tensor, shadows: ShadowLosses) -> Tensor:
    """Return LiRA's score of each sample, (n,): the log-likelihood of being a member minus that of not being one.

    The variance of each sample's confidence is estimated from its shadow models and, as if from 16 more, from all
    samples. The paper (section VI.B) takes one or the other, depending on the number of models. Samples without models
    of both kinds get 0.

    Args:
        losses: (n,), per-sample losses of the attacked model.
        shadows: per-sample losses of the shadow models.
    """
    seen, known = confidence(losses), confidence(shadows.losses)
    inside, outside = (_log_density(seen, known, group) for group in (shadows.trained, ~shadows.trained))
    enough = shadows.trained.any(0) & ~shadows.trained.all(0)
    return torch.where(enough, inside - outside, 0.0)


def _log_density(values: Tensor, known: Tensor, group: Tensor) -> Tensor:
    """Return each value's log-density, up to a constant, under a Gaussian fitted to a group of shadow models."""
    mean, variance = moments(known, group)
    return -((values - mean).square() / variance + variance.log()) / 2


def moments(known: Tensor, group: Tensor) -> tuple[Tensor, Tensor]:
    """Return the mean and variance of each sample's confidence, (n,), over a group of models.

    Args:
        known: (k, n), confidences of k models.
        group: (k, n), mask of the models that count for each sample.
    """
    count = group.sum(0)
    mean = (known * group).sum(0) / count.clamp(min=1)
    squares, freedom = ((known - mean).square() * group).sum(0), (count - 1).clamp(min=0)
    shared = squares.sum() / freedom.sum().clamp(min=1)
    return mean, ((squares + _PRIOR * shared) / (freedom + _PRIOR)).clamp(min=1e-12)


def evaluate_membership_scores(
    attack: str, party: str, scores: Tensor, members: int, target: str = "membership of a training sample"
) -> list[Finding]:
    """Return findings on how well scores separate members from non-members: TPR at low FPRs, and AUC.

    Args:
        attack: name of the attack.
        party: the party that carries out the attack.
        scores: (n,), the higher, the more likely a member.
        members: number of members; they come first in `scores`.
        target: description of the information under attack.
    """
    inside, outside = scores[:members], scores[members:]
    measured: list[tuple[str, Rate, float]] = [
        (f"TPR at {100 * rate:g} % FPR", true_positive_rate(inside, outside, rate), rate)
        for rate in FALSE_POSITIVE_RATES
    ]
    measured.append(("AUC", area_under_curve(inside, outside), 0.5))
    return [
        Finding(attack, party, target, measure, found.value, chance, found.low, found.high)
        for measure, found, chance in measured
    ]


def concatenate_samples(*parts: Data) -> Data:
    """Concatenate data sets, in the given order.

    Raises:
        DataError: if a part is empty, or samples differ in shape and no `collate_fn` pads them.
    """
    if not all(len(part) for part in parts):
        raise DataError(
            "members and non-members need at least one sample each; got"
            f" {' and '.join(str(len(part)) for part in parts)}",
            "give samples of the training data, and samples that were not used in training",
        )
    lazy = [part for part in parts if isinstance(part, Samples) and not part.takes_lists]
    if len(lazy) == len(parts):
        return load_into_memory(Samples(ConcatDataset([part.dataset for part in lazy]), lazy[0].collate))
    parts = tuple(map(load_into_memory, parts))
    shapes = {(tuple(part.x.shape[1:]), tuple(part.y.shape[1:])) for part in parts}
    if len(shapes) > 1:
        raise DataError(f"members and others must have the same shape; got {' and '.join(map(str, sorted(shapes)))}")
    return Data(torch.cat([part.x for part in parts]), torch.cat([part.y for part in parts]))

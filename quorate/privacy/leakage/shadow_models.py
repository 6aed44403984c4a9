"""Shadow models: the adversary's own models, trained like the attacked one, each on a known half of the samples.

Source: Shokri, Stronati, Song and Shmatikov, "Membership inference attacks against machine learning models", S&P 2017,
section V.
"""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.prng import Rand
from quorate.privacy.leakage import Knowledge
from quorate.privacy.leakage.sample_losses import adversary_training, per_sample_losses
from quorate.tasks import Data
from quorate.training.ensemble import Sgd, train_ensemble


class ShadowLosses(NamedTuple):
    """The losses of k shadow models on n samples, and which model was trained on which sample.

    Args:
        losses: (k, n), float64.
        trained: (k, n), whether the model was trained on the sample: k / 2 models for each; with an odd n, fewer for
            some.
    """

    losses: Tensor
    trained: Tensor


def shadow_losses(
    knowledge: Knowledge, samples: Data, rand: Rand, count: int, start: Tensor | None = None
) -> ShadowLosses:
    """Train shadow models as one vectorised ensemble, and return each model's loss on each sample.

    Args:
        knowledge: the recipe, by which the shadow models are trained for `epochs`.
        samples: the candidate samples; each model is trained on half of them.
        count: k, an even number: the second model of a pair gets the samples that the first one lacks.
        start: (d,), initial parameters; None: each model draws its own.

    Raises:
        RecipeError: if the count is odd or less than 4, or there are fewer than 2 samples.
    """
    if count < 4 or count % 2:
        raise RecipeError(f"the number of shadow models must be even and at least 4; got {count}", "shadows = 64")
    if len(samples) < 2:
        raise RecipeError(f"shadow models need at least 2 samples; got {len(samples)}", "give more samples")
    training = adversary_training(knowledge, samples, rand)
    half, halves, starts = len(samples) // 2, list[Tensor](), list[Tensor]()
    for number in range(count // 2):
        order = torch.randperm(len(samples), generator=rand.fold("half", number).generator())
        halves += [order[:half], order[half : 2 * half]]
    for number in range(count):
        drawn = adversary_training(knowledge, samples, rand.fold("start", number)).initial() if start is None else start
        starts.append(drawn)
    chosen = torch.stack(halves)
    sgd = Sgd(knowledge.lr, knowledge.batch, knowledge.epochs)
    models = train_ensemble(training.gradient, torch.stack(starts), chosen, sgd, rand.fold("training"))
    trained = torch.zeros(count, len(samples), dtype=torch.bool).scatter_(1, chosen, True)
    return ShadowLosses(torch.stack([per_sample_losses(training, model, samples) for model in models]), trained)

"""Gradient inversion: search for samples whose update is the observed one.

`deep_leakage` is best for few samples and smooth activations, where it finds them up to rounding. `inverting_gradients`
also works with ReLU, for noisy updates, and for larger batches of images, but yields approximate samples only.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor
from torch.func import vmap

from quorate.core.prng import Rand
from quorate.privacy.leakage.known_model import KnownModel
from quorate.privacy.leakage.minimise import minimise
from quorate.privacy.leakage.observation import Observation
from quorate.privacy.leakage.prior import Prior

_FOUND = 1e-16  # relative squared distance at which a search has succeeded


@dataclass(frozen=True)
class Recovered:
    """Samples whose update is close to the observed one.

    Args:
        x: (n, ...), inputs.
        y: (n, ...), targets.
        distance: distance between the samples' update and the observed one, in the attack's own metric.
    """

    x: Tensor
    y: Tensor
    distance: float


def deep_leakage(
    model: KnownModel, seen: Observation, y: Tensor, prior: Prior, rand: Rand, steps: int = 300, starts: int = 4
) -> Recovered:
    """Deep leakage from gradients (DLG): minimise the squared difference of updates by L-BFGS.

    Labels are known, as in iDLG; see `quorate.privacy.leakage.labels`. Real-valued targets are recovered with the
    inputs.

    Source: Zhu, Liu and Han, "Deep leakage from gradients", NeurIPS 2019, algorithm 1; Zhao, Mopuri and Bilen, "iDLG:
    improved deep leakage from gradients", 2020, algorithm 1.

    Args:
        model: the attacked model, preferably in float64: in float32, rounding ends the search early.
        seen: the observed update.
        y: (n, ...), labels of the samples, or first guesses of real-valued targets.
        prior: the prior from which starting values are drawn.
        rand: random stream for the starting values.
        steps: total number of function evaluations.
        starts: maximum number of starting points; a new one is tried when a search has stopped without success.
    """
    target = seen.update.to(model.dtype)
    scale, free = float(target.square().sum()) or 1.0, y.is_floating_point()

    def distance(x: Tensor, y: Tensor) -> Tensor:
        """Return the scaled squared error between the candidate samples' update and the observed update."""
        return (seen.predict_update(model, x, y) - target).square().sum() / scale

    best, left = Recovered(prior.draw(len(y), rand=rand).to(model.dtype), y, math.inf), steps
    for start in range(starts):
        if left < 1 or best.distance <= _FOUND:
            break
        x = prior.draw(len(y), rand=rand.fold("start", start)).to(model.dtype).requires_grad_()
        guess = y.to(model.dtype).clone().requires_grad_() if free else y
        result, used = minimise(partial(distance, x, guess), [x, guess] if free else [x], left)
        left -= used
        if result < best.distance:
            best = Recovered(x.detach().clone(), guess.detach().clone(), result)
    return best


def inverting_gradients(
    model: KnownModel,
    seen: Observation,
    y: Tensor,
    prior: Prior,
    rand: Rand,
    steps: int = 2000,
    starts: int = 2,
    smoothness: float = 1e-3,
) -> Recovered:
    """Inverting gradients: minimise cosine distance plus total variation by Adam on the signs of gradients.

    The cosine ignores the length of the update, so that clipping makes no difference.

    Source: Geiping, Bauermeister, Droege and Moeller, "Inverting gradients: how easy is it to break privacy in
    federated learning?", NeurIPS 2020, equation 4 and section 5.

    Args:
        model: the attacked model, preferably in float32.
        seen: the observed update.
        y: (n, ...), labels or real-valued targets, which are not changed.
        prior: the prior over samples: it gives their value range, and says whether they are images, to which the total
            variation applies.
        rand: random stream for the starting values.
        steps: number of Adam steps.
        starts: number of parallel searches, vectorised where the model allows it.
        smoothness: weight of the total variation.
    """
    target = seen.update.to(model.dtype)
    length = float(target.norm()) or 1.0
    deviation = float(prior.std.mean()) or 1.0

    def distance(x: Tensor) -> Tensor:
        """Return the cosine distance between the candidate samples' update and the observed update."""
        update = seen.predict_update(model, x, y)
        similarity: Tensor = update @ target / (update.norm() * length + 1e-30)
        return 1 - similarity

    x = prior.draw(starts, len(y), rand=rand.fold("starts")).to(model.dtype)
    x = x.clamp_(prior.low, prior.high).requires_grad_()
    lr = 0.1 * deviation
    optimizer = torch.optim.Adam([x], lr=lr)
    best, found = torch.full((starts,), math.inf, dtype=model.dtype), x.detach().clone()
    for step in range(steps):
        optimizer.param_groups[0]["lr"] = lr * 0.1 ** sum(step >= part * steps / 8 for part in (3, 5, 7))
        if model.has_batch_norm or starts == 1:
            distances = torch.stack([distance(each) for each in x])
        else:
            distances = vmap(distance)(x)
        with torch.no_grad():
            better = distances < best
            best[better], found[better] = distances[better], x[better]
        value = distances.sum()
        if prior.picture and smoothness:
            value = value + smoothness * starts * total_variation(x.reshape(-1, *prior.picture)) / deviation
        x.grad = torch.autograd.grad(value, x)[0].sign_()
        optimizer.step()
        with torch.no_grad():
            x.clamp_(prior.low, prior.high)
    winner = int(best.argmin())
    return Recovered(found[winner], y, float(best[winner]))


def total_variation(images: Tensor) -> Tensor:
    """Return the anisotropic total variation of images (n, channels, height, width): the mean absolute difference.

    Source: Rudin, Osher and Fatemi, "Nonlinear total variation based noise removal algorithms", Physica D 60, 1992.
    """
    total: Tensor = images.diff(dim=-1).abs().mean() + images.diff(dim=-2).abs().mean()
    return total

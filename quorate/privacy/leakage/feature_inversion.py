"""Feature inversion: reconstruct samples from the features that earlier layers, such as convolutions, computed."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor

from quorate.core.prng import Rand
from quorate.privacy.leakage.minimise import minimise
from quorate.privacy.leakage.prior import Prior


def invert_features(
    extract: Callable[[Tensor], Tensor], features: Tensor, prior: Prior, rand: Rand, steps: int = 300
) -> Tensor:
    """Search for samples (n, ...) that produce the given features, minimising the squared error with L-BFGS.

    That is exact if there are more active features than entries of a sample. It needs no second derivative, so it is
    faster than gradient inversion, and is not hindered by ReLU.

    Source: Mahendran and Vedaldi, "Understanding deep image representations by inverting them", CVPR 2015, section 2.

    Args:
        extract: (n, ...) -> (n, features), differentiable.
        features: (n, features), e.g. from `first_layer.recover_inputs`.
        prior: the prior over samples; the search starts near its mean.
        rand: random stream for the starting values.
        steps: number of function evaluations per sample.
    """
    found = list[Tensor]()

    def distance(x: Tensor, wanted: Tensor) -> Tensor:
        """Return the squared error of the features of `x`, relative to the squared norm of `wanted`."""
        return (extract(x)[0] - wanted).square().sum() / wanted.square().sum().clamp_min(1e-30)

    for number, wanted in enumerate(features):
        noise = prior.draw(1, rand=rand.fold(number)) - prior.mean
        x = (prior.mean + 0.1 * noise).to(features.dtype).requires_grad_()
        minimise(partial(distance, x, wanted), [x], steps)
        found.append(x.detach())
    return torch.cat(found).nan_to_num()

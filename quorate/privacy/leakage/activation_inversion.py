"""Activation inversion: reconstruct inputs from the activations that a split-learning server receives.

Two attacks by a party that follows the protocol. The inverse network needs public samples and their activations; the
search by gradient descent needs the first layers themselves, and no samples besides a few for their mean. Both return
guesses, to be compared with the true inputs by `quorate.privacy.leakage.image_quality`.

Source: He, Zhang and Lee, "Model inversion attacks against collaborative inference", ACSAC 2019, section 4 (regularised
maximum likelihood estimation) and section 5 (inverse network).
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.utils import skip_init

from quorate.core.errors import DataError
from quorate.core.prng import Rand
from quorate.training.optimizer import Optimizer

_BATCH = 64
_MAX_FEATURES = 1024  # more are only standardised, because whitening takes cubic time


def train_decoder(
    activations: Tensor, x: Tensor, rand: Rand, *, epochs: int = 8, width: int = 32, lr: float = 2e-3
) -> Callable[[Tensor], Tensor]:
    """Train an inverse network on public samples; it maps activations (n, ...) to inputs (n, ...).

    The activations are whitened first, so that a few large ones can't hide the others. Unless the network is
    convolutional, it learns the residual of a ridge regression. With more than 1,024 units or channels, or too few
    samples to estimate their covariance, each is only standardised.

    Args:
        activations: (m, ...), activations of the public samples, after any codecs and noise.
        x: (m, ...), the public samples.
        rand: random stream for the initial weights and the sample order.
        epochs: passes over the samples.
        width: channels of convolutions, or a sixteenth of the units of a hidden layer.
        lr: initial learning rate of Adam; it decays to 0 on a cosine schedule.

    Raises:
        DataError: if there are no samples, or not one activation for each.
    """
    if not len(x) or len(activations) != len(x):
        raise DataError(
            f"training a decoder needs one activation per sample, but got {len(activations)} activations and {len(x)}"
            " samples",
            "apply the first layers to the public samples",
        )
    convolutional = activations.dim() == 4 and x.dim() == 4
    whiten = _Whitening(activations, convolutional)
    features = whiten(activations)
    network = _inverse_network(activations[:1], x[:1], width, rand.fold("weights"))
    level, spread = x.mean(dim=0), x.std().clamp_min(1e-12)
    targets = (x - level) / spread
    regression = None
    if whiten.matrix is not None and not convolutional:
        # Whitening has already inverted the covariance matrix of the normal equations.
        regression = features.T @ targets.reshape(len(x), -1) / len(x)
        targets = targets - (features @ regression).view_as(targets)
    parameters = list(network.parameters())
    optimizer, steps = Optimizer("adam", {"lr": lr}).build(parameters), epochs * math.ceil(len(x) / _BATCH)
    step = 0
    for epoch in range(epochs):
        order = torch.randperm(len(x), generator=rand.fold("order", epoch).generator())
        for rows in order.split(_BATCH):
            optimizer.param_groups[0]["lr"] = lr * (1 + math.cos(math.pi * step / steps)) / 2
            loss = functional.mse_loss(network(features[rows]), targets[rows])
            for parameter, gradient in zip(parameters, torch.autograd.grad(loss, parameters), strict=True):
                parameter.grad = gradient
            optimizer.step()
            step += 1

    @torch.no_grad()
    def decode(activations: Tensor) -> Tensor:
        """Reconstruct inputs from activations with the trained network, in batches and in the inputs' scale."""
        whitened = whiten(activations)
        found = torch.cat([network(part) for part in whitened.split(_BATCH)])
        if regression is not None:
            found += (whitened @ regression).view_as(found)
        return found * spread + level

    return decode


def invert_activations(
    first_layers: Callable[[Tensor], Tensor],
    activations: Tensor,
    public: Tensor,
    *,
    steps: int = 300,
    lr: float = 0.05,
    smoothness: float = 1e-3,
) -> Tensor:
    """Search with Adam for inputs (n, ...) that produce these activations, starting from the public samples' mean.

    Args:
        first_layers: (n, ...) -> activations, differentiable.
        activations: (n, ...), as they were sent.
        public: (m, ...), samples of the same kind; their standard deviation is the unit of steps.
        steps: number of Adam steps.
        lr: learning rate of Adam.
        smoothness: weight of the total variation penalty, added to the relative activation error; for images only.
    """
    level, spread = public.mean(dim=0), public.std().clamp_min(1e-12)
    scale = activations.flatten(1).square().mean(dim=1).clamp_min(1e-12)
    found = torch.zeros(len(activations), *public.shape[1:], dtype=public.dtype).requires_grad_()
    optimizer = Optimizer("adam", {"lr": lr}).build([found])  # type: ignore[arg-type]
    for _ in range(steps):
        error = (first_layers(found * spread + level) - activations).flatten(1).square().mean(dim=1) / scale
        loss = error.sum()
        if found.dim() == 4 and smoothness:
            loss = loss + smoothness * _total_variation(found)
        (found.grad,) = torch.autograd.grad(loss, found)
        optimizer.step()
    return (found.detach() * spread + level).clamp(float(public.min()), float(public.max()))


def _total_variation(x: Tensor) -> Tensor:
    """Return the sum over images of the mean difference of neighbouring pixels."""
    return (x.diff(dim=2).abs().mean(dim=(1, 2, 3)) + x.diff(dim=3).abs().mean(dim=(1, 2, 3))).sum()


class _Whitening:
    """A transform that standardises and decorrelates the features of activations.

    Args:
        activations: (m, ...), from which the moments are estimated.
        by_channel: whether the features are the channels of (m, c, h, w); otherwise, activations are flattened.
    """

    def __init__(self, activations: Tensor, by_channel: bool) -> None:
        self.by_channel = by_channel
        self.mean = activations.mean(dim=0)
        rows = self._centre(activations).flatten(0, -2)
        count, features = rows.shape
        self.limit = rows.abs().amax(dim=0)
        self.deviation = rows.square().mean(dim=0).sqrt().clamp_min(1e-12)
        self.matrix: Tensor | None = None
        if features < count and features <= _MAX_FEATURES:
            rows = rows / self.deviation
            variances, directions = torch.linalg.eigh((rows.T @ rows).double() / count)
            # The fewer samples there are, the less reliable are the directions of small variance.
            ridge = 0.1 * features / count
            scaled = directions * (variances.clamp_min(0) + ridge).rsqrt()
            self.matrix = (scaled @ directions.T).to(rows.dtype)

    def _centre(self, activations: Tensor) -> Tensor:
        """Subtract the mean, and move the features to the last dimension."""
        centred = activations - self.mean
        return centred.movedim(1, -1) if self.by_channel else centred.flatten(1)

    def __call__(self, activations: Tensor) -> Tensor:
        # Without the limit, a unit that the public samples hardly activate could become arbitrarily large.
        features = self._centre(activations).clamp(-self.limit, self.limit) / self.deviation
        if self.matrix is not None:
            features = features @ self.matrix
        return features.movedim(-1, 1)


def _inverse_network(activation: Tensor, x: Tensor, width: int, rand: Rand) -> nn.Module:
    """Build a network that maps an activation (1, ...) to an input (1, ...); convolutional if both are images."""
    layers: list[nn.Module]
    if activation.dim() == 4 and x.dim() == 4:
        height, length = x.shape[2:]
        factor = max(math.ceil(height / activation.shape[2]), math.ceil(length / activation.shape[3]))
        layers = [
            _uninitialised_layer(nn.Conv2d, activation.shape[1], width, 3, padding=1),
            nn.ReLU(),
            _uninitialised_layer(nn.Conv2d, width, x.shape[1] * factor**2, 3, padding=1),
            nn.PixelShuffle(factor),
            nn.Upsample((int(height), int(length)), mode="bilinear"),
        ]
    else:
        hidden = 16 * width
        layers = [
            nn.Flatten(),
            _uninitialised_layer(nn.Linear, activation[0].numel(), hidden),
            nn.ReLU(),
            _uninitialised_layer(nn.Linear, hidden, x[0].numel()),
            nn.Unflatten(1, x.shape[1:]),
        ]
    network = nn.Sequential(*layers)
    # The last layer starts at zero, so that no steps are spent on unlearning random outputs.
    for parameter in network.parameters():
        nn.init.zeros_(parameter)
    nn.init.kaiming_normal_(next(network.parameters()), generator=rand.generator())
    return network


def _uninitialised_layer(kind: type[nn.Module], *args: Any, **settings: Any) -> nn.Module:
    """Create a layer without initialising its weights, which would consume torch's global random state."""
    return skip_init(kind, *args, **settings)  # type: ignore[no-any-return]

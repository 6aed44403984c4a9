"""Early exits: a linear classifier on the output of a unit, trained while the model stays frozen.

A sample leaves the model there if the classifier is confident enough in its most likely class. The exit's file holds
`weight` (classes, k) and `bias` (classes,). For feature maps (n, channels, height, width), the classifier takes each
channel average-pooled to s x s, so k = channels s^2.

Source: Kaya, Hong and Dumitras, "Shallow-deep networks: understanding and mitigating network overthinking", ICML 2019;
Teerapittayanon, McDanel and Kung, "BranchyNet: fast inference via early exiting from deep neural networks", ICPR 2016,
train exits together with the model.
"""

from __future__ import annotations

import re
from math import isqrt
from pathlib import Path

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file, save
from torch import Tensor, nn
from torch.nn import functional

from quorate.core.errors import DataError
from quorate.core.files import write_atomically

_FEATURES = 1024  # maximum number of pooled features of a feature map
_DECAY = 1e-4
_ITERATIONS = 60


class ExitHead(nn.Module):
    """The classifier of an early exit.

    Args:
        weight: (classes, k).
        bias: (classes,).
    """

    def __init__(self, weight: Tensor, bias: Tensor) -> None:
        """Store the weight and bias of an early exit's linear classifier as buffers."""
        super().__init__()
        self.register_buffer("weight", weight)
        self.register_buffer("bias", bias)
        self.weight: Tensor
        self.bias: Tensor

    def forward(self, activations: Tensor) -> Tensor:
        """Return logits (n, classes) for the output (n, ...) of a unit."""
        return functional.linear(features(activations, self.weight.shape[1]), self.weight, self.bias)


def can_attach_exit(activations: object) -> bool:
    """Return whether an exit can take a unit's output: one floating-point tensor, (n, k) or (n, channels, h, w)."""
    return isinstance(activations, Tensor) and activations.is_floating_point() and activations.dim() in (2, 4)


def width(activations: Tensor) -> int:
    """Return the number of features, k, that an exit's classifier takes from a unit's output."""
    if activations.dim() == 2:
        return activations.shape[1]
    channels, height, across = activations.shape[1:]
    return int(channels * min(height, across, max(1, isqrt(_FEATURES // channels))) ** 2)


def features(activations: Tensor, count: int) -> Tensor:
    """Return the input (n, count) of an exit's classifier: the activations, average-pooled if they are feature maps."""
    if activations.dim() == 2:
        return activations
    return functional.adaptive_avg_pool2d(activations, isqrt(count // activations.shape[1])).flatten(1)


def train(x: Tensor, y: Tensor, classes: int) -> ExitHead:
    """Train an exit by logistic regression.

    Args:
        x: (n, k), features.
        y: (n,), classes.
    """
    mean, deviation = x.mean(dim=0), x.std(dim=0).clamp_min_(1e-6)
    given = (x - mean) / deviation
    weight = torch.zeros(classes, x.shape[1], dtype=x.dtype, requires_grad=True)
    bias = torch.zeros(classes, dtype=x.dtype, requires_grad=True)
    optimizer = torch.optim.LBFGS([weight, bias], max_iter=_ITERATIONS, line_search_fn="strong_wolfe")

    def objective() -> Tensor:
        """Recompute the L2-regularised cross-entropy and its gradients, as the optimizer's closure."""
        optimizer.zero_grad()
        loss = functional.cross_entropy(functional.linear(given, weight, bias), y) + _DECAY * weight.square().sum()
        loss.backward()
        return loss

    optimizer.step(objective)
    with torch.no_grad():
        scaled = weight / deviation
        return ExitHead(scaled, bias - scaled @ mean)


def exit_file_name(unit: str) -> str:
    """Return the name of the file of the exit after a unit."""
    return f"exit-{re.sub(r'[^A-Za-z0-9_.-]', '_', unit)}.safetensors"


def write(path: Path, head: ExitHead) -> None:
    """Write an exit's file."""
    write_atomically(path, save({"weight": head.weight.contiguous(), "bias": head.bias.contiguous()}))


def read(path: Path) -> ExitHead:
    """Read an exit's file.

    Raises:
        DataError: if it is missing or damaged.
    """
    try:
        held = load_file(path)
        weight, bias = held["weight"], held["bias"]
    except (SafetensorError, OSError, KeyError) as error:
        raise DataError(f"`{path}` is not a valid early exit: {error}", "`quorate place` writes it again") from error
    if weight.dim() != 2 or bias.shape != weight.shape[:1]:
        raise DataError(f"`{path}` is not a valid early exit: its tensors don't fit", "`quorate place` writes it again")
    return ExitHead(weight, bias)

"""A model's outputs as private prediction computes them, but in the clear, so that its owner can check them."""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor

from quorate.privacy.private_prediction.layers import AvgPool, MaxPool, Plain, ReLU, Weights
from quorate.privacy.private_prediction.ring import FRACTION, decode, encode


def compute_rounded_outputs(parts: Sequence[Plain], x: Tensor) -> Tensor:
    """Return the outputs, float64, for inputs (n, ...), with all weights and values rounded to fixed-point numbers.

    Args:
        parts: The model's layers, with their weights.
    """
    x = decode(encode(x))
    for layer in parts:
        if isinstance(layer, Weights):
            assert layer.matrix is not None
            product = layer.rows(x) @ decode(layer.matrix)
            x = layer.outputs(product if layer.bias is None else product + decode(layer.bias, 2 * FRACTION), x)
        elif isinstance(layer, MaxPool):
            x = layer.window.unfold_input(x).amax((4, 5))
        elif isinstance(layer, AvgPool):
            x = layer.window.unfold_input(x).mean((4, 5))
        else:
            x = x.relu() if isinstance(layer, ReLU) else x.flatten(1)
        x = decode(encode(x))
    return x

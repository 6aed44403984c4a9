"""Serialize a model's architecture, without weights, as an integer tensor that the owner sends to the other parties."""

from __future__ import annotations

import torch
from torch import Tensor

from quorate.core.errors import RunError
from quorate.privacy.private_prediction.layers import AvgPool, Flatten, MaxPool, Plain, ReLU, Weights, Window

FIELDS = 9
"""Number of integers per layer: kind, depth and width of the weights, and six for the window."""
MAX_LAYERS = 1000

_KINDS = (Weights, ReLU, MaxPool, AvgPool, Flatten)
_MOST = 1 << 27  # weights of a layer: a message holds 2^30 bytes
_LONGEST = 1 << 16  # sides of a window


def describe_layers(layers: tuple[Plain, ...]) -> Tensor:
    """Encode a model's layers, without their weights, as an int64 tensor (layers, 9)."""
    return torch.tensor([_encode_layer(layer) for layer in layers], dtype=torch.int64).view(-1, FIELDS)


def from_description(rows: Tensor) -> tuple[Plain, ...]:
    """Decode the layers from a description tensor (layers, 9).

    Raises:
        RunError: if the description is invalid.
    """
    try:
        return tuple(_decode_layer(*row) for row in rows.tolist())
    except ValueError as error:
        raise RunError(
            f"the model's owner has sent an invalid layer: {error}", "use the same version of Quorate on all parties"
        ) from None


def _encode_layer(layer: Plain) -> list[int]:
    """Encode one layer as its kind, depth, width and window."""
    window = [0] * 6 if isinstance(layer, ReLU | Flatten) or layer.window is None else list(layer.window)
    sides = [layer.depth, layer.width] if isinstance(layer, Weights) else [0, 0]
    return [_KINDS.index(type(layer)), *sides, *window]


def _decode_layer(kind: int, depth: int, width: int, *window: int) -> Plain:
    """Build a layer from its integer fields; raise `ValueError` if they are invalid."""
    if not 0 <= kind < len(_KINDS):
        raise ValueError(f"kind {kind}")
    found = _KINDS[kind]
    if found is ReLU or found is Flatten:
        return found()
    has_window = any(window)
    if has_window and not (min(window[:4]) > 0 and min(window[4:]) >= 0 and max(window) < _LONGEST):
        raise ValueError(f"window {window}")
    if found is Weights:
        if not (depth > 0 and width > 0 and depth * width <= _MOST):
            raise ValueError(f"{depth} x {width} weights")
        return Weights(depth, width, Window(window) if has_window else None)
    if not has_window:
        raise ValueError("a pool without a window")
    return MaxPool(Window(window)) if found is MaxPool else AvgPool(Window(window))

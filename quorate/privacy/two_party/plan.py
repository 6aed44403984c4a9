"""The division of a model into stages of one matrix product and one garbled circuit, and the ranges of its numbers.

No number can wrap around unnoticed. The client checks its inputs. The owner checks that no inputs in range can overflow
a product. Each circuit checks that its outputs are in the range of the next product.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import prod

import torch
from torch import Tensor, nn

from quorate.core.errors import DataError, RunError
from quorate.privacy.private_prediction import layers
from quorate.privacy.private_prediction.conversion import convert_model
from quorate.privacy.private_prediction.layers import AvgPool, Flatten, MaxPool, Plain, ReLU, Weights, Window
from quorate.privacy.private_prediction.ring import FRACTION, encode
from quorate.privacy.two_party.products import Product

VALUE_BITS = 28
"""The bits of a signed fixed-point number between two layers."""
NARROW_BITS = 24
"""The bits of an input of a model whose usual inputs are small. They save a quarter of the first layer's bytes."""
MAX_VALUES = 200_000
"""The largest number of values in the circuit of one input, whose tables then fit into a message of 2^30 bytes."""

_RING_BITS = {NARROW_BITS: 48, VALUE_BITS: 56}
_INPUT_MARGIN = 8  # by which a client's inputs may exceed the usual ones
_BATCH_VALUES = 1 << 13  # of the circuits of one batch, which then have about 30 MB
_BYTES_PER_VALUE = 4000  # in a circuit, roughly

Selection = ReLU | MaxPool | Flatten
"""A layer that only selects or rearranges numbers."""


@dataclass(frozen=True)
class Stage:
    """A linear layer, a convolution or an average pool, and the layers up to the next one.

    Args:
        weights: The layer as a matrix product. An average pool is a convolution of each channel by itself.
        product: The sizes of that product.
        fraction: The fractional bits of the weights, which the circuit removes.
        shape: The shape of the product's outputs for one input.
        is_pool: Whether the layer is an average pool.
        values: The number of values that the circuit handles for one input.
        selections: The layers that the circuit computes.
    """

    weights: Weights
    product: Product
    fraction: int
    shape: tuple[int, ...]
    is_pool: bool
    values: int
    selections: tuple[Selection, ...] = ()

    @property
    def rows(self) -> int:
        """The number of rows of the product for one input."""
        return prod(self.shape) // self.product.width

    def to_rows(self, x: Tensor) -> Tensor:
        """Return the left factor (rows, depth) of the product for inputs (n, ...)."""
        channels = x.flatten(0, 1)[:, None] if self.is_pool else x
        return self.weights.rows(channels).reshape(-1, self.weights.depth)

    def from_rows(self, rows: Tensor) -> Tensor:
        """Return the result (rows, width) of the product as outputs (n, ...)."""
        if self.weights.window is None or self.is_pool:
            return rows.view(-1, *self.shape)
        return rows.view(-1, *self.shape[1:], self.shape[0]).permute(0, 3, 1, 2)


@dataclass(frozen=True)
class Plan:
    """A model as both parties compute it. Only the owner's plan has the weights.

    Args:
        shape: The shape of one input.
        input_bits: The bits of an input as a signed fixed-point number.
        leading: The layers before the first product, which the client computes by itself.
        classes: The number of classes.
    """

    shape: tuple[int, ...]
    input_bits: int
    leading: tuple[Selection, ...]
    stages: tuple[Stage, ...]
    classes: int

    def batch_size(self) -> int:
        """Return the number of inputs that are computed together."""
        numbers = max(stage.rows * stage.product.depth for stage in self.stages)
        return max(1, _BATCH_VALUES // max(numbers // 256, *(stage.values for stage in self.stages)))

    def estimate_bytes(self) -> int:
        """Return roughly how many bytes both parties send for one input."""
        return sum(
            stage.rows * stage.product.bytes_per_row() + stage.values * _BYTES_PER_VALUE for stage in self.stages
        )


def compute_limit(bits: int) -> float:
    """Return the bound on the magnitude of signed fixed-point numbers with `bits` bits."""
    return 2.0 ** (bits - 1 - FRACTION)


def plan_model(model: nn.Module, shape: tuple[int, ...], largest_input: float) -> Plan:
    """Return the owner's plan, with narrow inputs if the usual inputs and the first layer's weights allow it.

    Args:
        shape: The shape of one input.
        largest_input: The largest magnitude among the model's usual inputs.

    Raises:
        RunError: if a layer is not supported, or its weights are too large or not finite.
    """
    model = convert_model(model, shape)
    parts = layers.extract_layers(model, owner=True)
    for name, parameter in model.named_parameters():
        if not bool((parameter.detach().double().abs() < 2.0**30).all()):  # larger ones can't be encoded
            raise RunError(f"the model's parameter `{name}` is too large or not finite", "train the model again")
    plan = plan_layers(parts, shape, NARROW_BITS)
    if largest_input * _INPUT_MARGIN > compute_limit(NARROW_BITS) or _can_overflow(plan.stages[0], NARROW_BITS):
        plan = plan_layers(parts, shape, VALUE_BITS)
    for index, stage in enumerate(plan.stages):
        if _can_overflow(stage, VALUE_BITS if index else plan.input_bits):
            raise RunError(
                f"the layer of {stage.weights.depth} x {stage.weights.width} weights could overflow in a two-party"
                " prediction: the magnitudes of one output's weights must add up to less than about 4096",
                "train with normalised inputs, or a larger l2 penalty",
            )
    return plan


def plan_layers(parts: Sequence[Plain], shape: tuple[int, ...], input_bits: int) -> Plan:
    """Divide layers, with or without their weights, into the stages of a two-party prediction plan.

    Raises:
        RunError: if the layers don't fit together or are too large, or the model is not a classifier.
    """
    if input_bits not in _RING_BITS or not shape or min(shape) < 1:
        raise RunError(f"two-party prediction can't take inputs of shape {shape} with {input_bits} bits")
    leading: list[Selection] = []
    stages: list[Stage] = []
    current = shape
    for layer in parts:
        current = _output_shape(layer, current)
        if isinstance(layer, Weights | AvgPool):
            stages.append(_begin_stage(layer, current, None if stages else input_bits))
        elif stages:
            candidates = prod((*current, *layer.window[:2])) if isinstance(layer, MaxPool) else 0
            last = stages[-1]
            stages[-1] = replace(last, selections=(*last.selections, layer), values=last.values + candidates)
        else:
            leading.append(layer)
    if len(current) != 1 or current[0] < 2:
        lengths = ", ".join(["n", *map(str, current)])
        raise RunError(
            f"the model's outputs are of shape ({lengths}), not (n, classes)", "a model of two classes or more"
        )
    if not stages:
        raise RunError("the model has no weights to keep private", "predict without --private")
    stages[-1] = replace(stages[-1], values=stages[-1].values + current[0])  # for the argmax
    if (values := max(stage.values for stage in stages)) > MAX_VALUES:
        raise RunError(
            f"a layer of the model has {values} values for one input, and two-party prediction takes at most"
            f" {MAX_VALUES}",
            "--protocol three-party",
        )
    return Plan(shape, input_bits, tuple(leading), tuple(stages), current[0])


def require_inputs(plan: Plan, x: Tensor) -> None:
    """Refuse inputs (n, ...) that the model can't take.

    Raises:
        DataError: if there are none, they have another shape, or one is too large or not finite.
    """
    if not x.numel():
        raise DataError("there are no inputs to predict from")
    if x.shape[1:] != plan.shape:
        raise DataError(f"an input has shape {tuple(x.shape[1:])}, but the model takes {plan.shape}")
    largest, limit = x.double().abs().max(), compute_limit(plan.input_bits)
    if not (float(largest) < limit and int(encode(largest)) < 1 << (plan.input_bits - 1)):
        raise DataError(
            f"an input is {float(largest):g}, and two-party prediction with this model takes numbers below {limit:g}",
            "scale them like the model's training data",
        )


def _begin_stage(layer: Weights | AvgPool, shape: tuple[int, ...], input_bits: int | None) -> Stage:
    """Return a stage without selections; `input_bits` is None for all stages but the first."""
    # A masked value has one bit more than the value.
    bits = (VALUE_BITS + 1, _RING_BITS[VALUE_BITS]) if input_bits is None else (input_bits, _RING_BITS[input_bits])
    if isinstance(layer, Weights):
        return Stage(layer, Product(layer.depth, layer.width, *bits), FRACTION, shape, False, prod(shape))
    size = prod(layer.window[:2])
    fraction = bits[1] - (input_bits or VALUE_BITS) - 1  # a mean is no larger than its inputs, so 1 / size has room
    weights = Weights(size, 1, layer.window, torch.tensor(round(2**fraction / size)).expand(size, 1))
    return Stage(weights, Product(size, 1, *bits), fraction, shape, True, prod(shape))


def _output_shape(layer: Plain, shape: tuple[int, ...]) -> tuple[int, ...]:
    """Return the shape of a layer's outputs for one input."""
    if isinstance(layer, ReLU):
        return shape
    if isinstance(layer, Flatten):
        return (prod(shape),)
    if layer.window is None:
        if isinstance(layer, Weights) and shape[-1] == layer.depth:
            return (*shape[:-1], layer.width)
    elif len(shape) == 3 and min(sides := _count_windows(layer.window, shape)) > 0:
        if isinstance(layer, Weights) and layer.depth == shape[0] * prod(layer.window[:2]):
            return (layer.width, *sides)
        if not isinstance(layer, Weights) and not any(layer.window[4:]):
            return (shape[0], *sides)
    kind = f"{layer.depth} x {layer.width} weights" if isinstance(layer, Weights) else "pooling"
    raise RunError(f"the model's layer of {kind} can't take values of shape {shape}")


def _count_windows(window: Window, shape: tuple[int, ...]) -> tuple[int, int]:
    """Return the number of window positions (rows, columns) in an input of shape (channels, height, width)."""
    height, width, down, right, above, beside = window
    return (shape[1] + 2 * above - height) // down + 1, (shape[2] + 2 * beside - width) // right + 1


def _can_overflow(stage: Stage, value_bits: int) -> bool:
    """Return whether some signed inputs of `value_bits` bits make an output too large for the product's ring."""
    matrix, bias = stage.weights.matrix, stage.weights.bias
    assert matrix is not None
    largest = matrix.double().abs().sum(0) * 2.0 ** (value_bits - 1) + (0 if bias is None else bias.double().abs())
    return float(largest.max()) >= 0.999 * 2.0 ** (stage.product.ring_bits - 1)  # with a margin for float64's rounding

"""Finds the means of which a loss consists, in the part of its autograd graph that computes single numbers.

The search ends at each operation that reduces a batch, so its cost does not depend on the model's depth.
"""

from __future__ import annotations

from math import prod
from typing import Any, NamedTuple

from torch import Tensor
from torch.autograd.function import BackwardCFunction

from quorate.core.torch_internals import get_output_shape, has_saved, read_saved_number

_SUM = 2  # PyTorch's code of `reduction="sum"`
_SUMS = ("Sum", "Nansum", "Dot")
_NEARBY = 8  # operations below a mean, among which its parameter or its logits are sought

Shape = tuple[int, ...]


class Mean(NamedTuple):
    """A part of a loss: `factor` times a sum, divided by `denominator`.

    Args:
        denominator: None if a compiled or custom function hides it.
        shape: That of the tensor that is reduced.
        outputs: The shape that this tensor has had before it was flattened.
        total_weight: For a cross-entropy, the sum of its targets' class weights, without the ignored ones.
        is_quotient: Whether the script itself divides a sum.
        is_sum: Whether it is a sum that nothing divides; it has no `denominator` if its terms may have been divided.
    """

    denominator: float | None
    factor: float
    shape: Shape = ()
    outputs: Shape = ()
    total_weight: float | None = None
    is_quotient: bool = False
    is_sum: bool = False

    @property
    def classes(self) -> int:
        """Those of a cross-entropy; 1 for any other loss."""
        if self.total_weight is None:
            return 1
        return self.shape[min(1, len(self.shape) - 1)]

    @property
    def positions(self) -> int:
        """The number of values in the sum, with those of weight 0."""
        return prod(self.shape) // max(1, self.classes)


class _Edge(NamedTuple):
    """An output of a node of the graph."""

    node: Any
    output: int

    @property
    def shape(self) -> Shape:
        return get_output_shape(self.node, self.output)

    def list_inputs(self) -> list[_Edge]:
        """Return the inputs that need a gradient."""
        return [_Edge(*each) for each in self.node.next_functions if each[0] is not None]

    def is_operation(self, name: str) -> bool:
        """Return whether the node belongs to any overload of an operator, such as "Mean"."""
        return bool(self.node.name().startswith(f"{name}Backward"))


class _Number(NamedTuple):
    """A number on the way to the loss.

    Args:
        factor: The product of the constants by which it is multiplied or divided on that way.
        divisor: The first constant by which it is divided.
    """

    edge: _Edge
    factor: float = 1.0
    divisor: float | None = None


def find_means(loss: Tensor, with_sums: bool = False) -> list[Mean]:
    """Return the means in a loss, from left to right; penalties on parameters are left out."""
    if loss.grad_fn is None:
        return []
    if loss.numel() != 1:
        return [Mean(None, 1.0)]
    means = []
    seen = set()
    pending = [_Number(_Edge(loss.grad_fn, loss.output_nr))]
    while pending:
        number = pending.pop()
        if number.edge in seen:
            continue
        seen.add(number.edge)
        for found in reversed(_expand(number)):
            if isinstance(found, Mean):
                means.append(found)
            else:
                pending.append(found)
    return [each for each in means if with_sums or not each.is_sum]


def _expand(number: _Number) -> list[_Number] | list[Mean]:
    """Return the mean that a number is, or else the numbers from which it is computed."""
    edge = number.edge
    inputs = edge.list_inputs()
    if isinstance(edge.node, BackwardCFunction):
        return _expand_function(number)
    if has_saved(edge.node, "reduction"):  # all of PyTorch's losses that are one operator
        return _read_reduction(number, inputs[0], is_sum=read_saved_number(edge.node, "reduction") == _SUM)
    is_sum = any(map(edge.is_operation, _SUMS))
    if is_sum or edge.is_operation("Mean"):
        parts = inputs[0].list_inputs() if inputs[0].is_operation("Stack") else inputs
        if all(each.shape == () for each in parts):
            return [number._replace(edge=each) for each in parts]
        if _is_parameter(inputs[0]):
            return []
        return _read_reduction(number, inputs[0], is_sum)
    if edge.is_operation("Mul") or edge.is_operation("Div"):
        number = _apply_constant(number)
    return [number._replace(edge=each) for each in inputs if prod(each.shape) == 1]


def _expand_function(number: _Number) -> list[_Number] | list[Mean]:
    """Follow a custom function that passes a number on, as those of DDP and of backward hooks do."""
    edge = number.edge
    inputs = [_Edge(*each) for each in edge.node.next_functions[edge.output : edge.output + 1] if each[0] is not None]
    if inputs and inputs[0].shape == () and inputs[0].list_inputs():
        return [number._replace(edge=inputs[0])]
    return [Mean(None, number.factor)]


def _apply_constant(number: _Number) -> _Number:
    """Return a product or a quotient with its constant, which is the operand that needs no gradient."""
    node = number.edge.node
    is_constant = [each is None for each, _ in node.next_functions]
    is_division = number.edge.is_operation("Div")
    constant = None
    if len(is_constant) == 1 or is_constant[1]:
        constant = read_saved_number(node, "other")
    elif is_constant[0] and not is_division:
        constant = read_saved_number(node, "self")
    if constant is None:
        return number._replace(divisor=None)
    if not is_division:
        return number._replace(factor=number.factor * constant)
    return number._replace(factor=number.factor / (constant or 1.0), divisor=constant)


def _read_reduction(number: _Number, source: _Edge, is_sum: bool) -> list[Mean]:
    node = number.edge.node
    mean = Mean(prod(source.shape), number.factor, source.shape, _find_unflattened_shape(source))
    if has_saved(node, "total_weight"):
        total_weight = read_saved_number(node, "total_weight")
        mean = mean._replace(denominator=total_weight, total_weight=total_weight)
    if not is_sum:
        return [mean]
    if number.divisor is None:
        return [mean._replace(denominator=None if _has_weights(number.edge, source) else 1.0, is_sum=True)]
    factor = number.factor * (number.divisor or 1.0)
    return [mean._replace(denominator=number.divisor, factor=factor, is_quotient=True)]


def _has_weights(total: _Edge, source: _Edge) -> bool:
    """Return whether the script multiplies or divides the terms of a sum by something that needs no gradient."""
    if has_saved(total.node, "reduction"):
        return False
    is_product = source.is_operation("Mul") or source.is_operation("Div")
    return total.is_operation("Dot") or (is_product and len(source.list_inputs()) == 1)


def _is_parameter(edge: _Edge) -> bool:
    """Return whether a tensor is computed entry by entry from parameters, and so does not depend on the batch."""
    for _ in range(_NEARBY):
        inputs = edge.list_inputs()
        if not inputs:
            return True
        if isinstance(edge.node, BackwardCFunction) or has_saved(edge.node, "mat2"):
            return False
        if prod(inputs[0].shape) != prod(edge.shape) and not edge.is_operation("Cat"):
            return False
        edge = inputs[0]
    return False


def _find_unflattened_shape(edge: _Edge) -> Shape:
    """Return the shape with the most axes that a tensor has had since the last layer, such as (rows, tokens, words)."""
    shape = edge.shape
    for _ in range(_NEARBY):
        inputs = edge.list_inputs()
        if len(inputs) != 1 or not inputs[0].list_inputs() or isinstance(edge.node, BackwardCFunction):
            break
        edge = inputs[0]
        if len(edge.shape) > len(shape):
            shape = edge.shape
    return shape

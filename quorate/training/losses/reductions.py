"""Intercept the reductions in a forward pass: calls that turn the values of many samples into one scalar of a loss.

They are torch's loss functions, `mean`, `sum`, and the division of a sum by a count. A reduction is identified by the
source line that calls it, so that it is recognised in other batches even if they take other branches.
"""

from __future__ import annotations

import os
import sys
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import torch
from torch import Tensor
from torch.nn import functional

from quorate.core.normalizer import FUNCTIONS, argument_names, count_terms, resolve_reduction
from quorate.training import call_mode
from quorate.training.call_mode import CallMode

Site = tuple[str, int, int]
"""The identity of a reduction: file, line, and the number of earlier reductions by that line in the forward pass."""

MEANS = frozenset([torch.mean, Tensor.mean])
SUMS = frozenset([torch.sum, Tensor.sum])
DIVISIONS = frozenset(
    [torch.div, torch.divide, torch.true_divide, Tensor.div, Tensor.div_, Tensor.__truediv__, Tensor.__itruediv__]
)
OF_CLASSES = frozenset([functional.cross_entropy, functional.nll_loss])
_OF_TARGETS = frozenset(FUNCTIONS.values())
_LOSSES = _OF_TARGETS | {each for name, each in vars(functional).items() if name.endswith("_loss")}
_REDUCING = MEANS | SUMS | DIVISIONS | _LOSSES
_PASSING = (os.path.dirname(torch.__file__) + os.sep, __file__, call_mode.__file__)
"""Files that are skipped when locating the source line of a reduction."""


@dataclass(frozen=True)
class Reduction:
    """One call that reduces many values to a scalar.

    Args:
        kind: the kind of call; a torch loss function counts as "loss" if it averages, and as "sum" if it sums.
        count: the denominator; 0 for a sum.
        operand: the tensor that is reduced, or the denominator of a division.
        options: all arguments of a loss function, by name.
    """

    site: Site
    kind: Literal["loss", "mean", "division", "sum"]
    count: float
    function: Callable[..., Any]
    operand: Any
    options: Mapping[str, Any]


class ReductionMode(CallMode):
    """A context that passes each reduction to a subclass's callback. A mean over no values gives 0 instead of NaN."""

    def __init__(self) -> None:
        super().__init__()
        self._calls = Counter[tuple[str, int]]()

    def on_reduction(self, reduction: Reduction, value: Tensor) -> Tensor:
        """Handle a reduction, and return the value that the forward pass continues with; subclasses implement this."""
        raise NotImplementedError

    def on_call(self, function: Callable[..., Any], arguments: Any, result: Any) -> None:
        """Callback after every torch call, with its arguments and result; does nothing by default."""

    def call(self, function: Callable[..., Any], args: Sequence[Any], named: Mapping[str, Any]) -> Any:
        """Call a torch function, and report it to the callbacks."""
        if function not in _REDUCING or not args or not isinstance(args[0], Tensor):
            result = function(*args, **named)
        else:
            result = (self._divide if function in DIVISIONS else self._reduce)(function, args, named)
        self.on_call(function, (args, named), result)
        return result

    def _reduce(self, function: Callable[..., Any], args: Sequence[Any], named: Mapping[str, Any]) -> Any:
        """Call a sum, mean or loss function, and report it as a reduction if the result is a differentiable scalar."""
        value = function(*args, **named)
        if value.dim() or not value.requires_grad:
            return value
        options = dict(zip(argument_names(function), args, strict=False)) | dict(named) if function in _LOSSES else {}
        if function in SUMS or resolve_reduction(options) == "sum":
            return self.on_reduction(Reduction(self._locate(), "sum", 0.0, function, args[0], options), value)
        if function in MEANS:
            count: float | None = args[0].numel()
        elif function in _OF_TARGETS:
            count = count_terms(function, options["target"], options)
        else:
            count = function(*args, **{**named, "reduction": "none"}).numel()
        if count is None:
            return value
        reduction = Reduction(self._locate(), "loss" if options else "mean", count, function, args[0], options)
        return self.on_reduction(reduction, value if count else attached_zero(args[0]))

    def _divide(self, function: Callable[..., Any], args: Sequence[Any], named: Mapping[str, Any]) -> Any:
        """Call a division, and report it as a reduction if it divides a differentiable scalar by a constant."""
        total, divisor = args[0], args[-1]
        is_number = isinstance(divisor, int | float) or (
            isinstance(divisor, Tensor) and divisor.numel() == 1 and not divisor.requires_grad
        )
        if named or len(args) != 2 or total.dim() or not total.requires_grad or not is_number:
            return function(*args, **named)
        count = float(divisor)
        if 0 <= count <= 1 and not total.item():  # nothing was summed; the count may be clamped, or have an epsilon
            count, value = 0.0, attached_zero(total) if not count else function(*args)
        else:
            value = function(*args)
        return self.on_reduction(Reduction(self._locate(), "division", count, function, divisor, {}), value)

    def _locate(self) -> Site:
        """Return the source location of the current reduction; all calls that Quorate makes itself share one line."""
        frame = sys._getframe(1)
        while frame.f_back is not None and frame.f_code.co_filename.startswith(_PASSING):
            frame = frame.f_back
        file = frame.f_code.co_filename
        line = ("", 0) if os.path.dirname(file) == os.path.dirname(__file__) else (file, frame.f_lineno)
        self._calls[line] += 1
        return *line, self._calls[line] - 1


def attached_zero(tensor: Tensor) -> Tensor:
    """Return a scalar 0 that is attached to a tensor's autograd graph, even if the tensor contains infinity."""
    return tensor.reshape(-1)[:0].sum()

"""Keeps the effect of the class weights of PyTorch's losses, which clipping to one length would cancel.

A person is clipped to the norm times their own weight. The sum is divided by the largest weight, so that nobody exceeds
the norm, and the noisy mean is multiplied by it again.

A weighted cross-entropy divides by the batch's sum of weights, which for one row cancels the weight. It is divided by
the harmonic mean of the weights instead. That is the mean weight of a row if the weights balance the classes.

A script may also multiply the rows' terms by weights itself. Their largest one can't be known without the rows, so it
must be at most 1.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from quorate.core.normalizer import IGNORED, argument_names, resolve_reduction
from quorate.training.call_mode import CallMode
from quorate.training.losses.reductions import DIVISIONS, OF_CLASSES

PRODUCTS = frozenset([torch.mul, Tensor.mul, Tensor.mul_, Tensor.__mul__, Tensor.__rmul__, Tensor.__imul__])
_BINARY = (functional.binary_cross_entropy, functional.binary_cross_entropy_with_logits)
_LOG_PROBABILITIES = (functional.log_softmax, torch.log_softmax, Tensor.log_softmax)


class ClassWeights(CallMode):
    """Finds the weight of one person, in the first loss that has weights and one target for each of their rows."""

    def __init__(self, rows: int) -> None:
        super().__init__()
        self._rows = rows
        self.own: Tensor | None = None
        self.largest: Tensor | None = None
        self._has_terms = False  # of a loss, which may get weights
        self._is_own_product = False

    def has_gradient(self, tensor: Tensor) -> bool:
        """Return whether a tensor depends on the trained parameters."""
        return tensor.requires_grad

    def call(self, function: Callable[..., Any], args: Sequence[Any], named: Mapping[str, Any]) -> Any:
        """See `CallMode`."""
        if self._has_terms and self.own is None and function in PRODUCTS:
            self._note_product(args)
        elif self._is_own_product and function in DIVISIONS:
            self._note_division(args[-1])
        result = self._weigh(function, args, named, function(*args, **named))
        if function in _BINARY and self.own is None:
            self._note_product((args[0], named.get("weight")))
        self._has_terms |= named.get("reduction") == "none" or function in _LOG_PROBABILITIES
        return result

    def _note_product(self, factors: Sequence[Any]) -> None:
        """Note the weights if one factor has them, and the other one has the rows' terms."""
        of_rows = [each for each in factors if isinstance(each, Tensor) and each.dim() and each.numel() == self._rows]
        weights = [each.flatten().float() for each in of_rows if not self.has_gradient(each)]
        if len(of_rows) == 2 and len(weights) == 1:
            is_kept = weights[0] > 0  # a row that is masked here may have other terms
            mean = (weights[0] * is_kept).sum() / is_kept.sum().clamp(min=1)
            self.own = torch.where(is_kept.any(), mean, 1.0)
            self._is_own_product = True

    def _note_division(self, divisor: Any) -> None:
        """Give a person an infinite weight if the script divides by a sum of weights, which cancels their own."""
        assert self.own is not None
        if isinstance(divisor, Tensor) and not self.has_gradient(divisor):
            self.own = torch.where(self.own == 1, self.own, torch.inf)

    def _weigh(self, function: Callable[..., Any], args: Sequence[Any], named: Mapping[str, Any], result: Any) -> Any:
        is_binary = function is functional.binary_cross_entropy_with_logits
        if self.own is not None or not (is_binary or function in OF_CLASSES):
            return result
        options = dict(zip(argument_names(function), args, strict=False)) | dict(named)
        weights = options.get("pos_weight" if is_binary else "weight")
        target = options["target"]
        if weights is None:
            return result
        if is_binary and target.numel() == self._rows and weights.numel() == 1:
            self.own = (1 + (weights.reshape(()) - 1) * target).mean()
            self.largest = weights.reshape(()).clamp(min=1)
        elif not is_binary and target.is_floating_point() and target.shape == (self._rows, len(weights)):
            self.own = (target * weights).sum(1).mean()
            self.largest = weights.max()
        elif not is_binary and target.numel() == self._rows:
            return self._weigh_classes(result, weights, target.flatten(), options)
        return result

    def _weigh_classes(self, loss: Tensor, weights: Tensor, target: Tensor, options: Mapping[str, Any]) -> Tensor:
        is_kept = target != options.get("ignore_index", IGNORED)
        own = weights.gather(0, torch.where(is_kept, target, 0).long()) * is_kept
        self.own = own.sum() / is_kept.sum().clamp(min=1)
        self.largest = weights.max()
        if resolve_reduction(options) != "mean":
            return loss
        typical = (weights > 0).sum() / torch.where(weights > 0, 1 / weights, 0).sum()
        self.own = self.own / typical
        self.largest = self.largest / typical
        return loss.add((self.own - 1) * (loss - loss.detach()))  # which scales only the gradient

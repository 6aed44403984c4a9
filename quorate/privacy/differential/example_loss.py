"""The loss of one example in DP-SGD, with a normaliser that does not depend on the data.

PyTorch divides a cross-entropy by the sum of the class weights of the labels that are not ignored. For one example,
this cancels its weight; for a batch, it would let one example change the gradients of all others. So the example's sum
is divided by its number of positions, ignored or not, and by the harmonic mean of the class weights: that is the mean
weight of a label if the weights balance the classes.

Clipping would cancel class weights, too. An example is therefore clipped to `clip_norm` times its weight over the
largest weight, which is at most `clip_norm`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from quorate.core.normalizer import IGNORED, argument_names, resolve_reduction
from quorate.training.call_mode import CallMode
from quorate.training.losses.reductions import DIVISIONS, MEANS, OF_CLASSES, attached_zero


class ExampleLoss(CallMode):
    """An observer of one example's forward pass in DP-SGD; it never branches on values, so `torch.vmap` can run it.

    Args:
        unused: number of trailing labels that are always ignored: 1 if a model shifts its labels and pads them.
        labels: the example's number of labels; `unused` applies only to targets of that size.
    """

    def __init__(self, unused: int = 0, labels: int = 0) -> None:
        """Create an observer of the loss calls in one example's forward pass, for DP-SGD."""
        super().__init__()
        self._unused, self._labels = unused, labels
        self._weights, self._limits = list[Tensor](), list[Tensor]()

    def call(self, function: Callable[..., Any], args: Sequence[Any], named: Mapping[str, Any]) -> Any:
        """Run a torch call, giving a cross-entropy a data-independent normaliser and making an empty mean 0."""
        if function in OF_CLASSES:
            options = dict(zip(argument_names(function), args, strict=False)) | dict(named)
            if resolve_reduction(options) == "mean" and not options["target"].is_floating_point():
                return self._compute_cross_entropy(function, options)
        elif function in (functional.embedding, functional.embedding_bag):
            named = {**named, "sparse": False}  # the same gradient; the noise makes it dense anyway
        elif function in MEANS and len(args) == 1 and not named and not args[0].numel():
            return attached_zero(args[0])
        elif function in DIVISIONS and len(args) == 2 and all(isinstance(e, Tensor) and not e.dim() for e in args):
            total, count = args
            return function(total, torch.where((total == 0) & (count == 0), 1, count), **named)
        return function(*args, **named)

    def _compute_cross_entropy(self, function: Callable[..., Tensor], options: dict[str, Any]) -> Tensor:
        """Compute one example's cross-entropy with a data-independent normaliser.

        The example's weight and clip fraction are recorded.
        """
        target, weight = options["target"], options.get("weight")
        total = function(**options | {"size_average": None, "reduce": None, "reduction": "sum"})
        kept = target != options.get("ignore_index", IGNORED)
        positions = max(1, target.numel() - (self._unused if target.numel() == self._labels else 0))
        if weight is None:
            self._weights.append(kept.sum() / positions)
            self._limits.append(total.new_ones(()))
            return total.div(positions)
        typical = (weight > 0).sum() / torch.where(weight > 0, 1 / weight, 0).sum()
        own = (weight.gather(0, torch.where(kept, target, 0).long().reshape(-1)) * kept.reshape(-1)).sum()
        self._weights.append(own / (positions * typical))
        self._limits.append(own / (kept.sum().clamp(min=1) * weight.max()))
        return total.div(positions * typical)

    def finish(self, loss: Any, output: Any) -> Any:
        """Return the loss as it is."""
        return loss

    def summarize(self, loss: Tensor) -> Tensor:
        """Return (3,): the loss, its weight in the recorded mean, and the example's fraction of `clip_norm`.

        The fraction is in [0, 1].
        """
        if not self._weights:
            return torch.stack([loss.detach(), loss.new_ones(()), loss.new_ones(())])
        weight = torch.stack([each.to(loss.dtype) for each in self._weights]).mean()
        limit = torch.stack([each.to(loss.dtype) for each in self._limits]).max().nan_to_num(0.0).clamp(0.0, 1.0)
        return torch.stack([loss, weight, limit]).detach()

"""Accuracy for every form of outputs and labels; `quorate.training.metrics.accuracy_probe` finds the form of a task."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from quorate.tasks import logits
from quorate.training.losses.loss_calls import LossCall, LossCalls

OF_CLASSES = (functional.cross_entropy, functional.nll_loss, functional.multi_margin_loss, functional.kl_div)
"""Torch's multi-class losses, which take one score per class."""
THRESHOLDS: dict[Callable[..., Any], float] = {
    functional.binary_cross_entropy: 0.5,
    functional.binary_cross_entropy_with_logits: 0.0,
    functional.multilabel_soft_margin_loss: 0.0,
    functional.soft_margin_loss: 0.0,
}
"""Torch's binary losses, each with the score above which the positive class is predicted."""


@dataclass(frozen=True)
class Accuracy:
    """The fraction of correct predictions, as a metric: (output, y) -> float; nan if all labels are ignored.

    Args:
        threshold: the score above which the positive class is predicted in a binary task; None: predict by argmax.
        dimension: the class dimension of the scores.
        ignored: a label value to ignore, such as padding.
        shift: whether the scores at one position predict the label at the next.
        loss: if given, scores and labels are those that it passes to one of torch's loss functions.
        is_masked: whether that loss masks some of the terms that torch returns to it.
    """

    threshold: float | None = None
    dimension: int = 1
    ignored: float | None = None
    shift: bool = False
    loss: Callable[[Any, Any], Tensor] | None = None
    is_masked: bool = False

    def __call__(self, output: Any, y: Tensor) -> float:
        """Return the fraction of correct predictions, or nan if all labels are ignored."""
        correct, total = self.count(output, y)
        return correct / total if total else float("nan")

    def count(self, output: Any, y: Tensor) -> tuple[int, int]:
        """Return the number of correct predictions and the total number of predictions."""
        predicted, labels = self.predict(output, y)
        return int((predicted == labels).sum()), len(labels)

    def predict(self, output: Any, y: Tensor) -> tuple[Tensor, Tensor]:
        """Return the predicted classes (k,) and the true classes (k,), for all labels that are not ignored."""
        if self.loss is None:
            return self._predict(logits(output), y)
        calls, kept = find_counted_terms(self.loss, output, y) if self.is_masked else (None, None)
        if calls is None:
            with LossCalls() as recorded:
                self.loss(output, y)
            calls = recorded.calls
        found = [self._predict(_select_scores(call, output), call.target, kept) for call in select_class_calls(calls)]
        none = torch.empty(0, dtype=torch.int64)
        return torch.cat([none, *(each for each, _ in found)]), torch.cat([none, *(each for _, each in found)])

    def list_labels(self, y: Tensor) -> Tensor:
        """Return the true classes (k,) that are not ignored; only valid if `loss` is None."""
        labels, kept = self._labels_and_mask(y, self.threshold is None and y.is_floating_point())
        return labels[kept]

    def _labels_and_mask(self, y: Tensor, is_soft: bool) -> tuple[Tensor, Tensor]:
        """Convert targets to class indices, and return them with a mask of those that are not ignored."""
        y = y.argmax(dim=self.dimension if y.dim() > 1 else 0) if is_soft else y
        y = y[..., 1:] if self.shift else y
        kept = torch.ones_like(y, dtype=torch.bool) if self.ignored is None else y != self.ignored
        return (y if self.threshold is None else y > 0.5).long(), kept

    def _predict(self, scores: Tensor, y: Tensor, counted: Tensor | None = None) -> tuple[Tensor, Tensor]:
        """Return the predicted and the true classes for scores and targets, without ignored and masked positions."""
        is_soft = self.threshold is None and y.shape == scores.shape
        if self.threshold is None:
            predicted = scores.argmax(dim=self.dimension if scores.dim() > 1 else 0)
        else:
            predicted = (scores > self.threshold).long()
        predicted = predicted if is_soft else predicted.reshape(y.shape)
        predicted = predicted[..., :-1] if self.shift else predicted
        labels, kept = self._labels_and_mask(y, is_soft)
        if counted is not None:
            kept &= counted.reshape(*kept.shape, -1).any(dim=-1)
        return predicted[kept], labels[kept]

    def describe(self, per_sample: bool) -> str:
        """Return a note for the user that explains how this accuracy is computed.

        Args:
            per_sample: whether each sample has exactly one label.
        """
        rule = "the class with the largest score is predicted"
        if self.threshold is not None:
            kind = "probabilities" if self.threshold else "logits"
            rule = f"scores are {kind}, and those above {self.threshold:g} predict the positive class"
        parts = [rule]
        parts += [] if self.loss is None else ["scores and labels are those that the loss passes to torch"]
        parts += ["each position predicts the next label"] if self.shift else []
        parts += [] if per_sample else ["each label of a sample counts by itself"]
        parts += [] if self.ignored is None else [f"labels {self.ignored:g} do not count"]
        parts += ["labels that the loss masks do not count"] if self.is_masked else []
        return f"accuracy: {'; '.join(parts)}"


def find_counted_terms(loss: Callable[[Any, Any], Tensor], output: Any, y: Tensor) -> tuple[list[LossCall], Tensor]:
    """Run a loss that reduces torch's unreduced terms itself; return its torch calls and a mask of the terms used."""
    terms = list[Tensor]()

    def substitute(result: Tensor) -> Tensor:
        """Replace a torch loss's result by ones that require grad, to find out which terms affect the final value."""
        terms.append(torch.ones_like(result, requires_grad=True))
        return terms[-1].clone()

    with torch.enable_grad():
        with LossCalls(substitute) as recorded:
            value = loss(output, y)
        if not value.requires_grad:  # a constant for a batch without labels
            return recorded.calls, torch.zeros_like(terms[0], dtype=torch.bool)
        (weights,) = torch.autograd.grad(value, terms[:1], allow_unused=True, materialize_grads=True)
    return recorded.calls, weights.nan_to_num(0.0) != 0


def select_class_calls(calls: Sequence[LossCall]) -> list[LossCall]:
    """Select the classification losses among the calls; skip `kl_div` next to another one, as that is distillation."""
    found = [call for call in calls if call.function in OF_CLASSES or call.function in THRESHOLDS]
    return [call for call in found if call.function is not functional.kl_div] or found


def _select_scores(call: LossCall, output: Any) -> Tensor:
    """Return the scores to predict from: the call's, or the model's output if the loss only adds a margin or prior."""
    if call.function not in OF_CLASSES or not isinstance(output, Tensor) or output.shape != call.scores.shape:
        return call.scores
    return output if output.dim() == 2 and not torch.equal(call.scores, -output) else call.scores

"""Losses and their gradients for many clients at once: hand-written for cross-entropy, by autograd otherwise."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor, nn
from torch.func import vmap
from torch.nn import functional

Loss = Callable[[Tensor, Tensor], Tensor]


class BatchedLoss:
    """A loss that is the mean over a batch's samples, for many batches at once.

    Args:
        loss: (output, y) -> scalar.
        targets: targets of all training data, (n, ...).
    """

    def __init__(self, loss: Loss, targets: Tensor) -> None:
        """Wrap a loss, and detect whether it is cross-entropy on class labels, which has a hand-written path."""
        self._loss = loss
        labels = targets.dim() == 1 and targets.dtype == torch.int64 and len(targets) > 0
        self._classes = int(targets.max()) + 1 if labels and int(targets.min()) >= 0 and _is_cross_entropy(loss) else 0

    def __call__(self, outputs: Tensor, y: Tensor, sizes: Sequence[int], scale: Tensor) -> tuple[Tensor, Tensor]:
        """Compute the losses of one step.

        Args:
            outputs: each client's model outputs for its batch, including padding, (n, b, ...).
            y: (n, b, ...).
            sizes: sizes of the n batches, from 0 to b.
            scale: (n, b), 1 / size, and 0 for padding.

        Returns:
            Losses (n,), 0 for an empty batch, and their gradient with respect to the outputs, 0 for padding.
        """
        if self.has_fast_path(outputs):
            logs, labels = outputs.log_softmax(-1), y.unsqueeze(-1)
            losses = logs.gather(-1, labels).squeeze(-1).mul_(scale).sum(1).neg_()
            gradient = logs.exp_().scatter_add_(-1, labels, logs.new_full((), -1.0).expand(labels.shape))
            return losses, gradient.mul_(scale.unsqueeze(-1))
        losses, gradient = outputs.new_zeros(len(outputs)), torch.zeros_like(outputs)
        for size in sorted(set(sizes) - {0}):
            members = torch.tensor([place for place, each in enumerate(sizes) if each == size])
            leaf = outputs[members, :size].detach().requires_grad_()
            with torch.enable_grad():
                some = vmap(self._loss)(leaf, y[members, :size])
                (gradient[members, :size],) = torch.autograd.grad(some.sum(), leaf)
            losses[members] = some.detach()
        return losses, gradient

    def has_fast_path(self, outputs: Tensor) -> bool:
        """Return whether the hand-written cross-entropy, rather than autograd, applies to outputs (n, b, ...)."""
        return outputs.dim() == 3 and 0 < self._classes <= outputs.shape[-1]


class StepLosses:
    """The losses of several steps: each gradient is computed in its step, and the loss values at the end.

    Args:
        y: (n, T b, ...), the targets of T batches.
        sizes: sizes of each client's T batches.
        scale: (n, T, b), 1 / size, and 0 for padding.
    """

    def __init__(self, loss: BatchedLoss, y: Tensor, sizes: Sequence[Sequence[int]], scale: Tensor) -> None:
        """Store the targets and batch sizes of several local steps, and allocate their loss values."""
        self._loss, self._y, self._sizes, self._scale = loss, y, sizes, scale
        self._values = scale.new_zeros(scale.shape[:2])
        self._one_hot = self._outputs = scale.new_empty(0)

    def gradient(self, step: int, outputs: Tensor) -> Tensor:
        """Return the gradient with respect to the outputs (m, b, ...) of the first m clients in a step."""
        (n, _, b), m = self._scale.shape, outputs.shape[0]
        here, scale = slice(step * b, step * b + b), self._scale[:m, step]
        if not self._loss.has_fast_path(outputs):
            sizes = [each[step] for each in self._sizes[:m]]
            self._values[:m, step], gradient = self._loss(outputs, self._y[:m, here], sizes, scale)
            return gradient
        if not self._outputs.numel():
            self._outputs = scale.new_zeros(*self._y.shape, outputs.shape[-1])
            rows = self._scale.view(n, -1, 1)
            self._one_hot = torch.zeros_like(self._outputs).scatter_(-1, self._y.unsqueeze(-1), rows)
        self._outputs[:m, here] = outputs
        return outputs.softmax(-1).mul_(scale.unsqueeze(-1)).sub_(self._one_hot[:m, here])

    def values(self) -> Tensor:
        """Return the losses (n, T) of the steps so far; 0 for an empty batch."""
        if not self._outputs.numel():
            return self._values
        logs = self._outputs.log_softmax(-1).gather(-1, self._y.unsqueeze(-1)).squeeze(-1)
        return logs.view(self._scale.shape).mul_(self._scale).sum(2).neg_()


def _is_cross_entropy(loss: Loss) -> bool:
    """Return whether a loss is torch's cross-entropy with its default settings."""
    if loss is functional.cross_entropy:
        return True
    return (
        type(loss) is nn.CrossEntropyLoss
        and loss.weight is None
        and (loss.reduction, loss.label_smoothing, loss.ignore_index) == ("mean", 0.0, -100)
    )

"""Gradients of many replicas in one pass with `torch.vmap`, which is as fast as a hand-written backward pass."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import cast

import torch
from torch import Tensor
from torch.func import functional_call, grad_and_value, vmap

from quorate.core.errors import QuorateError
from quorate.core.missing_gradients import set_marks
from quorate.training.gradient import Batch, Gradient
from quorate.training.task_errors import require_finite

_CACHED = 1 << 22  # entries of parameters, gradients or inputs in one pass: what stays near the processor's caches


def compute_vectorised(
    gradient: Gradient, requests: Sequence[tuple[Tensor, Batch]]
) -> list[tuple[float, Tensor] | Exception]:
    """Compute the gradients of many workers with equal batch sizes in one vectorised pass.

    Args:
        requests: (parameters, batch) for each worker, as `gradient` takes them.

    Returns:
        (loss, gradient) for each request, equal to separate calls up to rounding; a TaskError where a loss is not
        finite.
    """
    if any(batch.normalizers is not None for _, batch in requests):
        return [_compute_alone(gradient, *each) for each in requests]
    shared = all(parameters is requests[0][0] for parameters, _ in requests)
    at_once = models_at_once(gradient, requests[0][1].size)
    results: list[tuple[float, Tensor] | Exception] = []
    for first in range(0, len(requests), at_once):
        chunk = requests[first : first + at_once]
        parameters = chunk[0][0] if shared else torch.stack([each for each, _ in chunk])
        results += _unstack_results(
            *stacked_gradients(gradient, parameters, torch.stack([batch.indices for _, batch in chunk]))
        )
    # A batch of which all labels are ignored has the loss NaN, but is no error.
    failed = (isinstance(each, Exception) for each in results)
    return [
        _compute_alone(gradient, *asked) if again else found
        for again, asked, found in zip(failed, requests, results, strict=True)
    ]


def _compute_alone(gradient: Gradient, parameters: Tensor, batch: Batch) -> tuple[float, Tensor] | Exception:
    """Compute one worker's loss and gradient without vectorising; return a `QuorateError` instead of raising it."""
    try:
        return gradient(parameters, batch)
    except QuorateError as error:
        return error


def models_at_once(gradient: Gradient, batch: int) -> int:
    """Return how many models (at least 2) to vectorise in one pass, so that it roughly fits the CPU caches."""
    return max(2, _CACHED // max(gradient.layout.numel, batch * gradient.data.x[0].numel(), 1))


def stacked_gradients(gradient: Gradient, parameters: Tensor, indices: Tensor) -> tuple[Tensor, Tensor]:
    """Compute the gradients of n models, each on a batch of its own.

    Args:
        gradient: the task's gradient function; its `sequential` must be None.
        parameters: (d,), shared by all models, or (n, d).
        indices: (n, b), positions in the training data.

    Returns:
        Losses of shape (n,), which may not be finite, and gradients of shape (n, d).
    """
    objective, layout, n = gradient.objective, gradient.layout, len(indices)
    x, y = gradient.data.move_batch(gradient.data.x[indices], gradient.data.y[indices])
    objective.resume_training()

    def loss(parameters: dict[str, Tensor], inputs: Tensor, targets: Tensor) -> Tensor:
        """Compute one model's loss on its batch as a pure function of its parameters."""
        return cast(Tensor, functional_call(objective, parameters, (inputs, targets)))

    views = {
        name: parameters[..., offset : offset + shape.numel()].view((*parameters.shape[:-1], *shape))
        for name, shape, offset in layout.places
    }
    gradients, losses = vmap(grad_and_value(loss), in_dims=(0 if parameters.dim() == 2 else None, 0, 0))(views, x, y)
    rows = torch.cat([gradients[name].reshape(n, -1) for name, _, _ in layout.places], dim=1)
    return losses, set_marks(layout, rows)


def _unstack_results(losses: Tensor, rows: Tensor) -> Iterator[tuple[float, Tensor] | Exception]:
    """Yield (loss, gradient) for each replica, or a TaskError where the loss is not finite."""
    if losses.isfinite().all():
        yield from zip(losses.tolist(), rows.unbind(), strict=True)
        return
    for value, row in zip(losses.tolist(), rows.unbind(), strict=True):
        try:
            require_finite(value)
        except QuorateError as error:
            yield error
        else:
            yield value, row

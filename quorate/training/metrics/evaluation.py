"""Compute a model's outputs on the test data, in batches that fit into memory."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

import torch
from torch import Tensor

from quorate.core.errors import QuorateError
from quorate.core.model_draws import seed_evaluation
from quorate.core.normalizer import IGNORED
from quorate.core.precision import HALF_DTYPES, use_precision
from quorate.core.prng import Rand
from quorate.tasks import Data, own_loss
from quorate.tasks.data import to_device
from quorate.training.gradient import Objective, TaskError, apply, describe_exception
from quorate.training.losses.loss_calls import LossCalls
from quorate.training.metrics.joined_outputs import concatenate_outputs, on_cpu, output_bytes, output_shapes
from quorate.training.trial_pass import isolate

MOST_SAMPLES = 2_000
"""The maximum number of samples in an evaluation batch."""
_OF_BATCH, _OF_ALL = 1 << 28, 1 << 30  # bytes that the model returns


class _ForwardFailed(TaskError):
    """The model has raised an exception during an evaluation, which is this error's cause."""


class Piece(tuple[Any, Tensor]):
    """A model's output for some samples, and their targets."""

    normalizer: float | None = None
    """The denominator of the loss that the model has computed itself; None if it is unknown."""


@torch.no_grad()
def compute_output(
    objective: Objective, x: Any, y: Any = None, device: torch.device | str = "cpu", *, batch: int = 0
) -> Any:
    """Run a model in evaluation mode on a batch, and return its output with the tensors on the CPU.

    Args:
        y: the targets, for a model that computes its own loss; None to pass no targets.
        device: the model's device.
        batch: the number of the batch, which decides the random numbers that the model draws.

    Raises:
        TaskError: if the model raises an exception.
    """
    objective.eval()
    targets = {} if y is None else objective.targets(to_device(y, device))
    device = torch.device(device)
    precision = objective.precision if device.type == "cuda" else "float32"

    def forward(inputs: Any) -> Any:
        return apply(objective.model, to_device(inputs, device), **targets)

    try:
        with use_precision(precision, device), seed_evaluation("model", batch, device=device):
            if hasattr(objective.model, "_ignored_padding"):
                from quorate.training.metrics.by_length import run_by_length  # which only texts need

                output = run_by_length(objective.model, forward, x, device)
            else:
                output = forward(x)
        return on_cpu(output, HALF_DTYPES.get(precision))
    except QuorateError:
        raise
    except Exception as error:
        raise _ForwardFailed(f"the model failed on the test data: {describe_exception(error)}") from error


def samples_at_once(objective: Objective, test: Data, device: torch.device | str = "cpu") -> int:
    """Choose the evaluation batch size from the size of the model's output for one sample."""
    try:
        objective.eval()
        with isolate(objective):
            x, y = test.take(torch.arange(1), Rand(0), ("trial",))
            size = output_bytes(compute_output(objective, x, y, device))
    except Exception:  # raised again by the evaluation, with its place
        return MOST_SAMPLES
    return count_samples_at_once(size)


def count_samples_at_once(size: float) -> int:
    """Return the evaluation batch size for a model whose output takes `size` bytes per sample."""
    return max(1, min(MOST_SAMPLES, int(_OF_BATCH // max(1, size))))


def count_held_outputs(size: float) -> float:
    """Return the peak memory of `outputs_on` for `size` bytes of outputs, including the copy from concatenation."""
    return 2 * size if fits_in_memory(size) else _OF_ALL


def outputs_on(
    objective: Objective, batches: Iterable[tuple[Any, Any]], device: torch.device | str = "cpu"
) -> Iterator[tuple[Any, Tensor]]:
    """Yield a model's outputs and the targets for all batches.

    They are concatenated into one pair, unless sequence lengths differ between batches, or the outputs exceed 1 GiB.

    Args:
        batches: pairs of inputs and targets, each with at most `samples_at_once` samples.
    """
    held, shapes, total = list[Piece](), set[Any](), 0
    for number, (x, y) in enumerate(batches):
        piece = _compute_piece(objective, x, y, device, number)
        held.append(piece)
        shapes.add((output_shapes(piece[0]), y.shape[1:]))
        total += output_bytes(piece[0])
        if len(shapes) > 1 or not fits_in_memory(total):
            yield from held
            held.clear()
    if objective.loss is own_loss and any(each.normalizer is None for each in held):
        yield from held  # the mean of their losses is not exact, which `measure_pieces` says
    elif held:
        outputs, targets = zip(*held, strict=True)
        weights = [len(each[1]) if each.normalizer is None else each.normalizer for each in held]
        yield concatenate_outputs(outputs, weights), torch.cat(targets)


def fits_in_memory(size: float) -> bool:
    """Return whether outputs of `size` bytes are small enough (at most 1 GiB) to be held at once."""
    return size <= _OF_ALL


def _compute_piece(objective: Objective, x: Any, y: Tensor, device: torch.device | str, batch: int) -> Piece:
    """Compute a batch's output and targets, plus the loss's denominator if the model computes its own loss."""
    if objective.loss is not own_loss:
        return Piece((compute_output(objective, x, y, device, batch=batch), y))
    with LossCalls() as recorded:
        piece = Piece((compute_output(objective, x, y, device, batch=batch), y))
    piece.normalizer = recorded.compute_normalizer()
    if piece.normalizer is None and y[:1].numel() == 1 and not (y.double() == IGNORED).any():
        piece.normalizer = len(y)  # one label for each sample
    return piece

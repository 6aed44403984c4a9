"""What a model returns for the test data, in batches that fit into memory."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

import torch
from torch import Tensor

from quorate.core.errors import QuorateError
from quorate.core.global_generators import preserved
from quorate.core.normalizer import IGNORED
from quorate.core.prng import Rand
from quorate.tasks import Data, own_loss
from quorate.tasks.data import to_device
from quorate.training.gradient import Objective, TaskError, apply, describe_exception
from quorate.training.joined_outputs import bytes_of, joined, on_cpu, shapes_of
from quorate.training.loss_calls import LossCalls

MOST_SAMPLES = 2_000
"""Samples at once."""
_OF_BATCH, _OF_ALL = 1 << 28, 1 << 30  # bytes that the model returns


class Piece(tuple[Any, Tensor]):
    """A model's output for some samples, and their targets."""

    normalizer: float | None = None
    """Of the loss that the model has computed itself; None: it is not known."""


@torch.no_grad()
def output_of(objective: Objective, x: Any, y: Any = None, device: torch.device | str = "cpu") -> Any:
    """Return what a model returns in evaluation mode for a batch, with the tensors on the CPU.

    Args:
        y: the targets, for a model that computes its loss itself; None: it gets none.
        device: of the model.

    Raises:
        TaskError: if the model raises an exception.
    """
    objective.eval()
    targets = {} if y is None else objective.targets(to_device(y, device))
    try:
        return on_cpu(apply(objective.model, to_device(x, device), **targets))
    except QuorateError:
        raise
    except Exception as error:
        raise TaskError(f"the model failed on the test data: {describe_exception(error)}") from error


def samples_at_once(objective: Objective, test: Data, device: torch.device | str = "cpu") -> int:
    """Return how many samples a batch may have; few if a language model returns much for each."""
    try:
        with preserved(device):
            x, y = test.take(torch.arange(1), Rand(0), ("trial",))
            size = bytes_of(output_of(objective, x, y, device))
    except Exception:  # raised again by the evaluation, with its place
        return MOST_SAMPLES
    return count_samples_at_once(size)


def count_samples_at_once(size: float) -> int:
    """Return how many samples a batch may have, if the model returns so many bytes for each."""
    return max(1, min(MOST_SAMPLES, int(_OF_BATCH // max(1, size))))


def count_held_outputs(size: float) -> float:
    """Return the memory that `outputs_on` takes for outputs of so many bytes: joining them makes a copy."""
    return 2 * size if fits_in_memory(size) else _OF_ALL


def outputs_on(
    objective: Objective, batches: Iterable[tuple[Any, Any]], device: torch.device | str = "cpu"
) -> Iterator[tuple[Any, Tensor]]:
    """Yield a model's outputs for all batches, with the targets.

    They are joined, unless sequences are longer in some batches than in others, or all take over 1 GiB.

    Args:
        batches: inputs and targets; `samples_at_once` returns how many a batch may have.
    """
    held, shapes, total = list[Piece](), set[Any](), 0
    for x, y in batches:
        piece = _compute_piece(objective, x, y, device)
        held.append(piece)
        shapes.add((shapes_of(piece[0]), y.shape[1:]))
        total += bytes_of(piece[0])
        if len(shapes) > 1 or not fits_in_memory(total):
            yield from held
            held.clear()
    if objective.loss is own_loss and any(each.normalizer is None for each in held):
        yield from held  # the mean of their losses is not exact, which `measure_pieces` says
    elif held:
        outputs, targets = zip(*held, strict=True)
        weights = [len(each[1]) if each.normalizer is None else each.normalizer for each in held]
        yield joined(outputs, weights), torch.cat(targets)


def fits_in_memory(size: float) -> bool:
    """Return whether so many bytes of outputs are held at once."""
    return size <= _OF_ALL


def _compute_piece(objective: Objective, x: Any, y: Tensor, device: torch.device | str) -> Piece:
    if objective.loss is not own_loss:
        return Piece((output_of(objective, x, y, device), y))
    with LossCalls() as recorded:
        piece = Piece((output_of(objective, x, y, device), y))
    piece.normalizer = recorded.compute_normalizer()
    if piece.normalizer is None and y[:1].numel() == 1 and not (y.double() == IGNORED).any():
        piece.normalizer = len(y)  # one label for each sample
    return piece

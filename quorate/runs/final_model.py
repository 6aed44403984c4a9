"""The trained model of a run: the global one, or the personal model of a client.

A run's folder holds the parameters by name, and the state of clients that have personal models.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor

from quorate.core.devices import find_device, move_model
from quorate.core.doubts import Doubt, require_accepted
from quorate.core.errors import DataError
from quorate.core.registry import short
from quorate.core.warning_kinds import Expense, issue_warning
from quorate.runs.model.exports import _example_inputs
from quorate.runs.model.exports import to_pretrained as to_pretrained
from quorate.runs.model.exports import to_safetensors as to_safetensors
from quorate.runs.model.input_shapes import (
    find_class_dimension,
    judge_shapes,
)
from quorate.runs.model.loading import Final as Final
from quorate.runs.model.loading import _describe_tensor
from quorate.runs.model.loading import flat_parameters as flat_parameters
from quorate.runs.model.loading import load as load
from quorate.runs.model.loading import load_for_inputs as load_for_inputs
from quorate.tasks import logits
from quorate.tasks.data.preprocessing import choose_predictions
from quorate.training.gradient import Objective
from quorate.training.metrics.by_length import run_by_length
from quorate.training.metrics.evaluation import MOST_SAMPLES, outputs_on, samples_at_once
from quorate.training.metrics.measurement import LOSS, measure_pieces


def move_to(final: Final, device: str) -> None:
    """Move a trained model to a device; inputs are moved there batch by batch, and outputs return to the CPU.

    Raises:
        RecipeError: if the device lacks the model's dtype, or the memory for it.
    """
    if device != "cpu":
        move_model(final.module, device)


def validate_inputs(final: Final, x: Tensor) -> Tensor:
    """Check inputs (n, ...) against the shape and dtype of the task's inputs, and return them in the model's dtype.

    Raises:
        DataError: if they don't match the task's inputs.
    """
    like = _example_inputs(final)
    if not isinstance(like, Tensor):
        raise DataError("this model takes several inputs, which a file of arrays can't hold", "leave out the file")
    shapes = judge_shapes(final)
    is_usual = x.shape[1:] == like.shape[1:]
    fits = is_usual or (shapes != "fixed" and x.dim() == like.dim())
    if not fits or (x.is_floating_point() and not like.is_floating_point()):
        raise DataError(
            f"the inputs are {_describe_tensor(x)}, but this model takes {like.dtype} of shape"
            f" (n{''.join(f', {length}' for length in like.shape[1:])})"
        )
    if not x.numel():
        raise DataError("there are no inputs to predict from")
    if shapes == "unknown" and not is_usual:
        text = f"the inputs have another shape than {tuple(like.shape[1:])}, the only one known from the training"
        require_accepted(Doubt.SHAPE, text, "resize them in the same way")
    if like.is_floating_point() and not x.is_floating_point():  # such as the bytes of an image
        most = float(x.float().abs().max())
        usual = max(final.largest, default=float(like.float().abs().max()))
        if most > 100 * usual > 0:
            text = f"the inputs reach {most:g}, but the task's reach only {usual:.3g}"
            require_accepted(Doubt.SCALE, text, "scale them in the same way")
    x = x.to(like.dtype)
    _require_handled_gaps(final, x)
    return x


def _require_handled_gaps(final: Final, x: Tensor) -> None:
    """Raise `DataError` if a NaN or an infinity in the inputs (n, ...) spreads to the model's outputs."""
    samples = (~x.isfinite()).reshape(len(x), -1).any(dim=1).nonzero()[:, 0]
    if len(samples):
        samples = samples[(~_run_model(final, x[samples]).isfinite()).reshape(len(samples), -1).any(dim=1)]
    if len(samples):
        raise DataError(
            f"{len(samples):,} of {len(x):,} inputs hold a NaN or an infinity, from which this model can't predict; the"
            f" first is number {int(samples[0]) + 1}",
            "fill in the missing values as for the training, or leave these inputs out",
        )


def outputs(final: Final, x: Tensor) -> Tensor:
    """Run the model on inputs (n, ...) in batches, and return its outputs on the CPU.

    Raises:
        DataError: if the inputs are not like the task's.
    """
    return _run_model(final, validate_inputs(final, x))


@torch.no_grad()
def _run_model(final: Final, x: Tensor) -> Tensor:
    device = find_device(final.module)

    def forward(part: Tensor) -> Tensor:
        return logits(final.module(part.to(device))).cpu()

    try:
        return torch.cat([run_by_length(final.module, forward, part, device) for part in x.split(MOST_SAMPLES)])
    except Exception as error:
        raise DataError(f"the model can't take these inputs: {short(error)}") from error


def predictions(final: Final, output: Tensor) -> Tensor:
    """Convert model outputs to the most likely classes if the targets are classes; otherwise return them unchanged.

    Args:
        output: the model's outputs; see `class_dimension`.
    """
    _, y = next(iter(final.task.test.batches(2)))
    return choose_predictions(output, y, find_class_dimension(final, y) if output.dim() > 2 else None)


def measures(final: Final, output: Any, y: Tensor) -> dict[str, float]:
    """Compute the task's loss and metrics from the model's output and the targets (n, ...).

    Args:
        output: the model's return value.

    Raises:
        DataError: if the targets don't match the task's.
    """
    try:
        y = y.to(next(iter(final.task.test.batches(2)))[1].dtype)
        values = {"loss": float(final.task.loss(output, y))}
        return values | {name: float(metric(output, y)) for name, metric in final.task.metrics.items()}
    except Exception as error:
        raise DataError(f"the targets ({_describe_tensor(y)}) don't match the task's: {short(error)}") from error


class Predictions(NamedTuple):
    """A model's predictions, outputs and metrics on a sequence of batches.

    Args:
        predictions: the predictions (n, ...) of each batch.
        outputs: the model's outputs for each batch; empty if they are not kept.
        measures: the loss and metrics over all samples; empty without targets.
    """

    predictions: list[Tensor]
    outputs: list[Tensor]
    measures: dict[str, float]

    @property
    def samples(self) -> int:
        """The number of samples."""
        return sum(map(len, self.predictions))


def collect_predictions(final: Final, pieces: Iterable[tuple[Any, Tensor | None]], keep: bool = False) -> Predictions:
    """Collect the predictions and metrics from a sequence of batches of model outputs.

    Args:
        pieces: for each batch, the model's return value and the targets, or None if they are unknown.
        keep: whether to keep the outputs too.

    Raises:
        DataError: if targets are not like the task's.
    """
    found = Predictions([], [], {})

    def with_targets() -> Iterator[tuple[Any, Tensor]]:
        """Store each batch's predictions, and yield the batches that have targets."""
        for piece in pieces:
            tensor = logits(piece[0])
            found.predictions.append(predictions(final, tensor))
            if keep:
                found.outputs.append(tensor)
            if piece[1] is not None and final.task.has_loss:
                yield cast("tuple[Any, Tensor]", piece)

    known = with_targets()
    first = list(islice(known, 2))
    if len(first) < 2:
        return found._replace(measures=measures(final, *first[0]) if first else {})
    task = final.task
    exact = not task.rules.before_0_10
    values, problems = measure_pieces({LOSS: task.loss, **task.metrics}, chain(first, known), task.test, exact=exact)
    for name, problem in problems.items():
        issue_warning(Expense(f"`{name}` can't be measured: {problem}"), stacklevel=2)
    return found._replace(measures={"loss" if name == LOSS else name: value for name, value in values.items()})


def concatenate_predictions(found: Predictions) -> tuple[Tensor, Tensor]:
    """Concatenate the outputs and the predictions of all batches.

    Raises:
        DataError: if sequences are longer in some batches than in others.
    """
    try:
        return torch.cat(found.outputs), torch.cat(found.predictions)
    except RuntimeError as error:
        raise DataError(
            "the outputs differ in length between batches, so that no array can hold them",
            "pad all sequences to one length in `collate_fn`",
        ) from error


def outputs_on_test_data(final: Final) -> Iterator[tuple[Any, Tensor]]:
    """Yield the model's output and the targets for each batch of the task's test data; see `outputs_on`."""
    objective, test, device = Objective(final.module, final.task.loss, 0.0), final.task.test, find_device(final.module)
    yield from outputs_on(objective, test.batches(samples_at_once(objective, test, device)), device)


def test_data(final: Final) -> tuple[Tensor, Tensor]:
    """Return the inputs and targets of the task's test data.

    Raises:
        DataError: if an input is more than one tensor.
    """
    pairs = list(final.task.test.batches(MOST_SAMPLES))
    if not all(isinstance(x, Tensor) for x, _ in pairs):
        raise DataError("this model takes several inputs, not one tensor")
    return torch.cat([x for x, _ in pairs]), torch.cat([y for _, y in pairs])

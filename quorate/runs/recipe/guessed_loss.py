"""Guesses the loss of a model from its outputs and the targets; an ambiguous case is refused."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional

from quorate.core.errors import DataError, RecipeError
from quorate.core.normalizer import IGNORED
from quorate.core.registry import short
from quorate.tasks import Data, accuracy, accuracy_of_probabilities, class_dimension, own_loss
from quorate.tasks.data import to_device
from quorate.training.gradient import apply
from quorate.training.task_errors import is_device_mismatch

_PROBED = 4  # samples to which the model is applied
_RESHAPING = ("View", "UnsafeView", "Squeeze", "Unsqueeze", "Reshape", "Select", "Clone")
_GIVE_LOSS = "give the loss, e.g. loss=torch.nn.CrossEntropyLoss() for classes, or loss=torch.nn.MSELoss() for numbers"


class GuessedLoss(NamedTuple):
    """A loss with the metrics that fit it.

    Args:
        name: The loss in words.
        reason: Why it was chosen.
    """

    function: Callable[..., Tensor]
    name: str
    reason: str
    metrics: Mapping[str, Callable[[Tensor, Tensor], float]]


def guess_loss(model: nn.Module, data: Data) -> GuessedLoss:
    """Return the usual loss for a model's outputs and the targets.

    Args:
        model: A copy of the user's model, which may be changed.

    Raises:
        RecipeError: if several losses are plausible, or none.
        DataError: if the model can't be applied to the inputs.
    """
    x, y = data.take_for_evaluation(torch.arange(min(len(data), _PROBED)))[0]
    if "labels" in inspect.signature(model.forward).parameters and hasattr(model, "config"):
        reason = "it is a `transformers` model"
        return GuessedLoss(own_loss, "the model's own `output.loss`", reason, {"accuracy": accuracy})
    try:
        with torch.enable_grad():  # the graph shows the last operation
            output = _apply_on_any_device(model.eval(), x)
    except Exception as error:
        inputs = f" ({x.dtype} of shape {tuple(x.shape)})" if isinstance(x, Tensor) else ""
        dtypes = {each.dtype for each in model.parameters()}
        differs = isinstance(x, Tensor) and x.is_floating_point() and x.dtype not in dtypes
        hint = "the data must be pairs (input, target)"
        if differs:
            hint = "give the inputs and the model the same dtype: x.float(), model.float()"
        raise DataError(f"the model can't be applied to a batch of inputs{inputs}: {short(error)}", hint) from error
    if not isinstance(output, Tensor) or not isinstance(y, Tensor):
        raise RecipeError("the loss can only be guessed if the output and the targets are one tensor each", _GIVE_LOSS)
    shapes = f"outputs of shape {tuple(output.shape)} and targets of {y.dtype} and shape {tuple(y.shape)}"
    is_reconstruction = y is x or (isinstance(x, Tensor) and x.shape == y.shape and torch.equal(x, y))
    if output.numel() == y.numel():
        found = _guess_elementwise(output, y, _read_targets(data, y), is_reconstruction)
    else:
        found = None if is_reconstruction else _guess_for_classes(output, y, _read_targets(data, y))
    if found is None:
        raise RecipeError(f"the loss can't be guessed for {shapes}", _GIVE_LOSS)
    return found


def _apply_on_any_device(model: nn.Module, x: Any) -> Any:
    """Apply a model on the CPU, or on the GPU if its forward pass has tensors there."""
    try:
        return apply(model, x)
    except RuntimeError as error:
        if not is_device_mismatch(error):
            raise
    return apply(model.to("cuda"), to_device(x, "cuda"))


def _read_targets(data: Data, batch: Tensor) -> Tensor:
    """Return all targets if they are in memory, otherwise those of up to 256 evenly spaced samples."""
    if data.in_memory:
        return data.y
    places = torch.linspace(0, len(data) - 1, min(len(data), 256), dtype=torch.float64).long()
    return torch.cat([y.flatten() for _, y in data.take_for_evaluation(places)]).to(batch.dtype)


def _last_operation(output: Tensor) -> str:
    """Return the name of the operation that has computed a tensor, such as "Sigmoid"; "" if it is not known."""
    node: Any = output.grad_fn
    while node is not None and node.name().startswith(_RESHAPING):
        node = node.next_functions[0][0]
    return "" if node is None else str(node.name()).partition("Backward")[0]


def _guess_for_classes(output: Tensor, y: Tensor, targets: Tensor) -> GuessedLoss | None:
    """Guess the loss of a model with one output for each class, whose targets are class numbers."""
    is_column = output.dim() == 2 and y.shape == (len(output), 1)
    if y.is_floating_point() or not (is_column or output.dim() == y.dim() + 1):
        return None
    dimension = 1 if is_column else class_dimension(output, y)
    classes, labels = output.shape[dimension], targets.long()[targets.long() != IGNORED]
    if not is_column and output.movedim(dimension, -1).shape[:-1] != y.shape:
        return None
    if len(labels) and (labels.min() < 0 or labels.max() >= classes):
        raise DataError(
            f"the labels range from {int(labels.min())} to {int(labels.max())}, but the model has {classes} outputs",
            f"number the classes from 0 to {classes - 1}: torch.unique(y, return_inverse=True)[1]",
        )
    _refuse_probabilities(output)
    is_plain = y.dtype == torch.int64 and dimension == 1 and not is_column
    function = functional.cross_entropy if is_plain else _cross_entropy
    return GuessedLoss(
        function, "cross_entropy", f"the targets are labels of {classes} classes", {"accuracy": accuracy}
    )


def _guess_elementwise(output: Tensor, y: Tensor, targets: Tensor, is_reconstruction: bool) -> GuessedLoss | None:
    """Guess the loss of a model with one output for each target."""
    if output.squeeze().shape != y.squeeze().shape:
        return None
    is_plain, is_binary = output.shape == y.shape and output.dtype == y.dtype, ((targets == 0) | (targets == 1)).all()
    if is_reconstruction or not is_binary:
        if not y.is_floating_point():  # counts, or the labels of a model with too few outputs
            return None
        reason = "the inputs are the targets" if is_reconstruction else "the targets are real numbers"
        return GuessedLoss(functional.mse_loss if is_plain else _mse_loss, "mse_loss", reason, {})
    _refuse_probabilities(output)
    function: Callable[..., Tensor]
    rows = targets.reshape(-1, y.shape[1]) if y.dim() == 2 and y.shape[1] > 1 else None
    if _last_operation(output) == "Sigmoid":
        reason = "the targets are 0 or 1, and the model ends with a sigmoid"
        function = functional.binary_cross_entropy if is_plain else _binary_cross_entropy
        return GuessedLoss(function, "binary_cross_entropy", reason, {"accuracy": accuracy_of_probabilities})
    if rows is not None and (rows.sum(dim=1) == 1).all():
        function = functional.cross_entropy if is_plain else _one_hot_cross_entropy
        return GuessedLoss(function, "cross_entropy", "the targets are one-hot labels", {"accuracy": accuracy})
    function = functional.binary_cross_entropy_with_logits if is_plain else _binary_cross_entropy_with_logits
    return GuessedLoss(function, "binary_cross_entropy_with_logits", "the targets are 0 or 1", {"accuracy": accuracy})


def _refuse_probabilities(output: Tensor) -> None:
    """Raise RecipeError if the model ends with a softmax, since cross-entropy needs logits."""
    if _last_operation(output) == "Softmax":
        raise RecipeError(
            "the loss can't be guessed: the model ends with a softmax, but cross-entropy takes logits",
            "remove the softmax, or give loss=lambda output, y: torch.nn.functional.nll_loss(output.log(), y)",
        )


# torch's losses, adapted to targets of another dtype, or with an extra or missing dimension of size 1.


def _cross_entropy(output: Tensor, y: Tensor) -> Tensor:
    """Compute the cross-entropy with class indices, inferring the class dimension of the output."""
    scores = output.movedim(class_dimension(output, y), -1)
    return functional.cross_entropy(scores.flatten(0, -2), y.flatten().long())


def _one_hot_cross_entropy(output: Tensor, y: Tensor) -> Tensor:
    return functional.cross_entropy(output, y.reshape(output.shape).to(output.dtype))


def _mse_loss(output: Tensor, y: Tensor) -> Tensor:
    return functional.mse_loss(output, y.reshape(output.shape).to(output.dtype))


def _binary_cross_entropy(output: Tensor, y: Tensor) -> Tensor:
    return functional.binary_cross_entropy(output, y.reshape(output.shape).to(output.dtype))


def _binary_cross_entropy_with_logits(output: Tensor, y: Tensor) -> Tensor:
    return functional.binary_cross_entropy_with_logits(output, y.reshape(output.shape).to(output.dtype))

"""Builds a task from a module and its data, for `quorate.run(model, train_data)`; its notes list every guess."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.utils.data import DataLoader, TensorDataset

from quorate.core import global_generators
from quorate.core.errors import DataError, RecipeError
from quorate.runs.recipe.guessed_loss import guess_loss
from quorate.tasks import Data, Task, accuracy
from quorate.tasks.data import as_tensor
from quorate.tasks.data.held_out import split_indices
from quorate.tasks.data.placement import copy_data_to_host
from quorate.tasks.data.rows import is_splits
from quorate.tasks.data.samples import convert_to_data, subset
from quorate.tasks.models.module_copies import ModuleCopies, detach_model
from quorate.training.model_building import build_model

_TEST_SHARE = 0.2


def make_task(
    model: nn.Module | Callable[[], nn.Module],
    train_data: Any,
    test_data: Any = None,
    loss: Callable[..., Tensor] | None = None,
    metrics: Mapping[str, Callable[[Tensor, Tensor], float]] | None = None,
    *,
    uses_batch_size: bool = False,
) -> Task:
    """Return the task of a model and its data; see `quorate.run`.

    Args:
        uses_batch_size: Whether the run takes its batch size from the DataLoader.

    Raises:
        QuorateError: if the data can't be used, or the loss can't be guessed.
    """
    _require_loss(loss)
    notes = list[str]()
    build = ModuleCopies(model) if isinstance(model, nn.Module) else detach_model(model)
    if test_data is None and is_splits(train_data) and len(train_data) > 1:
        test_data = train_data
    train = convert_to_data(_normalize_data(train_data, "train_data"), "train", notes, uses_batch_size=uses_batch_size)
    train = copy_data_to_host(train)
    if test_data is None:
        train, test = _hold_out(train, notes)
    else:
        test = convert_to_data(_normalize_data(test_data, "test_data"), "test", notes)
    found: Mapping[str, Callable[[Tensor, Tensor], float]] = {"accuracy": accuracy}  # left out if the loss has none
    if loss is None:
        before = global_generators.RandomState()
        try:
            loss, name, reason, found = guess_loss(build_model(build), train)
        finally:
            before.restore()
        notes.append(f"the loss is {name}, because {reason}; `loss=` sets another")
    if isinstance(model, nn.Module):
        start = "current weights" if not any(map(is_lazy, model.parameters())) else "weights, once they are initialized"
        notes.append(f"a copy of the model is trained, from its {start}; the result is the run's `model`")
    return Task(build, loss, train, test, found if metrics is None else metrics, notes=tuple(notes))


def read_batch_size(data: Any) -> int | None:
    """Return the batch size of a DataLoader; None for other data, and for the default of 1."""
    return data.batch_size if isinstance(data, DataLoader) and (data.batch_size or 1) > 1 else None


def _require_loss(loss: Any) -> None:
    """Raise `RecipeError` if `loss` is a class, or is neither None nor callable."""
    if isinstance(loss, type):
        raise RecipeError(f"`loss` is the class `{loss.__name__}`, not an instance of it", f"loss={loss.__name__}()")
    if loss is not None and not callable(loss):
        raise RecipeError(
            f"`loss` must be a function of the output and the targets, got {loss!r}",
            "loss=torch.nn.functional.cross_entropy",
        )


def _is_array(value: Any) -> bool:
    """Return whether a value is a tensor, a NumPy array, or an object with `to_numpy`."""
    return isinstance(value, Tensor | np.ndarray) or hasattr(value, "to_numpy")


def _normalize_data(given: Any, name: str) -> Any:
    """Convert [x, y] to (x, y), and (x1, x2, ..., y) to a data set; return anything else unchanged.

    Raises:
        DataError: for an array or a data frame without targets.
    """
    if hasattr(given, "columns") and hasattr(given, "to_numpy"):
        *_, last = given.columns
        drop = f"columns={last!r}" if hasattr(given, "iloc") else repr(last)
        raise DataError(
            f"`{name}` is a data frame, and it is not clear which column holds the targets",
            f"give inputs and targets as a pair, e.g. (frame.drop({drop}), frame[{last!r}])",
        )
    if _is_array(given):
        raise DataError(f"`{name}` is an array without targets", "give inputs and targets as a pair: (x, y)")
    if not isinstance(given, tuple | list) or len(given) < 2 or not all(map(_is_array, given)):
        return given
    if len(given) == 2:
        return tuple(given)
    if isinstance(given, list):  # the samples of an autoencoder
        return given
    if len(lengths := {len(each) for each in given}) > 1:
        raise DataError(f"the arrays of `{name}` must hold one entry per sample, but hold {sorted(lengths)}")
    return TensorDataset(*(each if isinstance(each, Tensor) else as_tensor(each, name) for each in given))


def _hold_out(data: Data, notes: list[str]) -> tuple[Data, Data]:
    """Split off 20% of the data as test data, in the same way for all seeds, and add a note about it."""
    kept, held = split_indices(len(data), _TEST_SHARE)
    copies = "; the DataLoader's sampler repeats samples, so copies of these may be trained on" * data.has_copies
    notes.append(
        f"{len(held):,} of {len(data):,} samples are held out at random as test data, and are not trained on;"
        f" `test_data=` sets others{copies}"
    )
    return subset(data, kept), subset(data, held)

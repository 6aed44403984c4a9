"""The inputs of a simulated private prediction, which one process has together with the model."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

import torch
from torch import Tensor

from quorate.core.errors import DataError, RunError
from quorate.runs.final_model import Final
from quorate.tasks import Data

_USUAL = 16.0  # the magnitude of inputs, if the run has not stored it


def _find_usual_rows(final: Final, x: Tensor) -> Tensor:
    """Return a mask (n,) of the inputs that are about as large as those of the training."""
    return x.reshape(len(x), -1).double().abs().amax(dim=1) <= 2 * max(final.largest, default=_USUAL)


def check_on_inputs(final: Final, x: Tensor) -> Final:
    """Return a model whose rounding is checked on the usual ones of the inputs, if it was loaded without data."""
    usual = x[_find_usual_rows(final, x)]
    if not final.task.train.absent or not len(usual):
        return final
    like, y = next(iter(final.task.test.batches(2)))
    return final._replace(task=replace(final.task, test=Data(usual.to(like.dtype), y[torch.arange(len(usual)) % 2])))


@contextmanager
def name_largest_input(final: Final, x: Tensor) -> Iterator[None]:
    """Add the row and the column of an outlier to a refusal within the context."""
    try:
        yield
    except (DataError, RunError) as error:
        if bool(_find_usual_rows(final, x).all()):
            raise
        row, entry = divmod(int(x.double().abs().argmax()), x[0].numel())
        names = final.task.train.columns if final.preprocessing is None else final.preprocessing.name_inputs()
        column = f"`{names[entry]}`" if names else f"entry {entry + 1}"
        problem = f"{error.problem}; the largest input is {column} in data row {row + 1}"
        raise DataError(problem, "correct that value, or leave out the row") from error

"""Data that this machine does not have, for a task whose model is known without them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

import torch
from torch import Tensor

from quorate.core.errors import DataError, MissingFile
from quorate.tasks.data import Data

_unwanted = ContextVar("unwanted", default=False)


@contextmanager
def without_data() -> Iterator[None]:
    """While the context lasts, tasks that call `require_wanted` take their data for absent."""
    token = _unwanted.set(True)
    try:
        yield
    finally:
        _unwanted.reset(token)


def require_wanted() -> None:
    """Raise `MissingFile` within `without_data`, before a task reads data that its model does not depend on."""
    if _unwanted.get():
        raise MissingFile("the training data were not read, since only the model was asked for")


class AbsentData(Data):
    """Two samples of zeros, which show the shapes of inputs and targets.

    Args:
        like: inputs (0, ...).
        y: targets (0, ...).
        error: why the data can't be read.
    """

    absent = True

    def __init__(self, like: Tensor, y: Tensor, error: DataError) -> None:
        super().__init__(like.new_zeros(2, *like.shape[1:]), y.new_zeros(2, *y.shape[1:]))
        object.__setattr__(self, "_error", error)

    def require_all(self) -> None:
        """Refuse to train.

        Raises:
            DataError: why the data can't be read.
        """
        error: DataError = self.__dict__["_error"]
        raise error


def absent(inputs: int, dtype: torch.dtype, error: DataError) -> tuple[Data, Data]:
    """Return training data of a number of inputs that are absent, and test data without a sample."""
    x, y = torch.zeros(0, inputs), torch.zeros(0, dtype=dtype)
    return AbsentData(x, y, error), Data(x, y)

"""Placeholders for data that this machine does not have, for tasks whose model can be built without them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

import torch
from torch import Tensor

from quorate.core.errors import DataError, MissingFile
from quorate.tasks.common.signature import get_stored_model
from quorate.tasks.data import Data

_unwanted = ContextVar("unwanted", default=False)


@contextmanager
def without_data() -> Iterator[None]:
    """Within the context, tasks that call `require_wanted` skip reading their data and treat it as absent."""
    token = _unwanted.set(True)
    try:
        yield
    finally:
        _unwanted.reset(token)


def require_wanted() -> None:
    """Raise `MissingFile` within `without_data`, before a task reads data that its model does not depend on."""
    stored = get_stored_model()
    if _unwanted.get() or (stored is not None and not stored.reads_data):
        raise MissingFile("the training data were not read, since only the model was asked for")


class AbsentData(Data):
    """A placeholder for missing data: two all-zero samples that show the shapes of inputs and targets.

    Args:
        like: an empty tensor (0, ...) with the inputs' shape and dtype.
        y: an empty tensor (0, ...) with the targets' shape and dtype.
        error: the error that explains why the data can't be read.
    """

    absent = True

    def __init__(self, like: Tensor, y: Tensor, error: DataError) -> None:
        """Create two all-zero samples shaped like the rows of `like` and `y`, and store the loading error."""
        super().__init__(like.new_zeros(2, *like.shape[1:]), y.new_zeros(2, *y.shape[1:]))
        object.__setattr__(self, "_error", error)

    def require_all(self) -> None:
        """Raise the stored `DataError` that explains why the data can't be read."""
        error: DataError = self.__dict__["_error"]
        raise error


def absent(
    inputs: int, dtype: torch.dtype, error: DataError, _input_dtype: torch.dtype | None = None
) -> tuple[Data, Data]:
    """Return placeholder training data with `inputs` features, and empty test data."""
    x, y = torch.zeros(0, inputs, dtype=_input_dtype), torch.zeros(0, dtype=dtype)
    return AbsentData(x, y, error), Data(x, y)

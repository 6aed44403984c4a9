"""Sparse tasks: models that consist of a huge embedding table, of which each batch touches only a few rows.

Only touched rows are ever held in memory. The counterpart of `quorate.tasks.Task`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar, NamedTuple, Protocol

import torch
from torch import Tensor

from quorate.core.errors import DataError
from quorate.core.prng import Rand
from quorate.tasks import Data


class Rows(NamedTuple):
    """The touched rows of an embedding table; all other rows still have their initial values.

    Args:
        ids: (n,), int64, ascending.
        rows: (n, width).
    """

    ids: Tensor
    rows: Tensor


class SampleStream(Protocol):
    """Training data that stay in their files, because they may be larger than memory."""

    def __len__(self) -> int: ...

    def read(self, start: int, stop: int) -> Iterator[Data]:
        """Yield the samples in the range [`start`, `stop`) in chunks; raise `DataError` if a sample is invalid."""

    def digest(self) -> str | None:
        """Return a hash of the data, used to detect changes."""

    def require_all(self) -> None:
        """Raise if part of the data is missing on this machine."""


@dataclass(frozen=True)
class SparseTask:
    """An embedding table, a model on the rows that samples touch, the data, and metrics.

    Args:
        rows: number of rows of the table; samples refer to them by ids from 0 to rows - 1.
        width: length of a row.
        initial: (ids (n,), rand) -> (n, width), the rows' initial values; each depends only on its id, and the dtype is
            always the same.
        model: (rows (u, width), x (b, fields)) -> output (b, ...), where x holds positions in `rows`, not ids.
        loss: (output, y) -> scalar, the *mean* over the batch's samples.
        train: training data, divided among the workers; x (n, fields), int64, holds ids.
        test: test data, for evaluation only.
        metrics: name -> (output, y) -> float over the whole test set.
        l2: adds l2/2 * |row|^2 to every worker's loss for each row that its batch touches.
        settled: settings derived from the data, which are stored with a run.
        notes: remarks on what was assumed or left out.

    Raises:
        DataError: if x does not hold ids.
    """

    rows: int
    width: int
    initial: Callable[[Tensor, Rand], Tensor]
    model: Callable[[Tensor, Tensor], Tensor]
    loss: Callable[[Tensor, Tensor], Tensor]
    train: Data | SampleStream
    test: Data
    metrics: Mapping[str, Callable[[Tensor, Tensor], float]] = field(default_factory=dict)
    l2: float = 0.0
    settled: Mapping[str, Any] = field(default_factory=dict)
    notes: Sequence[str] = ()
    _read_rows: Any = field(default=None, repr=False)

    workload: ClassVar[str] = "table"
    """See `quorate.tasks.Task`."""
    called: ClassVar[str] = "an embedding table"
    program: ClassVar[str] = "sparse_server"
    """The name of a program that can train this kind of task."""

    def __post_init__(self) -> None:
        """Check that in-memory samples are int64 ids (n, fields) within the range of the embedding table."""
        parts = {"training": self.train, "test": self.test}
        for name, x in ((name, part.x) for name, part in parts.items() if isinstance(part, Data)):
            if x.dtype != torch.int64 or x.dim() != 2:
                raise DataError(f"the {name} samples must be ids, int64 (n, fields), got {x.dtype} {tuple(x.shape)}")
            if x.numel() and (int(x.min()) < 0 or int(x.max()) >= self.rows):
                raise DataError(
                    f"the {name} samples have ids from {int(x.min())} to {int(x.max())}, but the table has"
                    f" {self.rows} rows"
                )

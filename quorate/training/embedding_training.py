"""A sparse task prepared for n workers: data shards, batches with the rows that they touch, gradients, evaluation."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import ClassVar, Literal

import torch
from torch import Tensor

from quorate.core.device_time import finish
from quorate.core.errors import QuorateError
from quorate.core.prng import Rand
from quorate.tasks import Data
from quorate.tasks.embeddings import Rows, SparseTask
from quorate.tasks.embeddings.row_hashing import find_distinct, split_by_server
from quorate.tasks.partitions import Partition
from quorate.training.data_shards import DataShards
from quorate.training.gradient import TaskError, describe_exception
from quorate.training.stream_shards import StreamShards
from quorate.training.task_errors import require_finite

_EVALUATION_BATCH = 2_000  # samples


@dataclass(frozen=True, eq=False)
class SparseBatch:
    """A batch, and the ids of the embedding rows that it uses, grouped by server.

    Args:
        ids: the row ids (u_s,) for each server, int64, ascending.
        x: (b, fields), positions in the concatenated `ids`.
        y: (b, ...), the targets.
        size: b, the number of samples.
    """

    ids: tuple[Tensor, ...]
    x: Tensor
    y: Tensor
    size: int


@dataclass(frozen=True)
class TableLayout:
    """The shape of an embedding table; the counterpart of `quorate.core.layout.Layout`."""

    rows: int
    width: int

    @property
    def numel(self) -> int:
        """The number of parameters of the whole table."""
        return self.rows * self.width

    def views(self, parameters: Rows) -> Mapping[str, Tensor]:
        """Return the tensors that store the touched rows, by name."""
        return parameters._asdict()


class SparseTraining:
    """The data and model of a sparse task, as programs use them; see `quorate.training.training.Training`.

    Raises:
        RecipeError: if the partition does not support this number of workers.
    """

    trains: ClassVar[str] = "table"
    """The `workload` of the tasks that this class trains."""
    called: ClassVar[str] = "embedding tables"
    task_name: ClassVar[str] = "sparse_clicks"
    """The name of an example task of this workload."""
    measured_jointly: ClassVar[bool] = False
    ranks_overlap: ClassVar[bool] = False
    device = torch.device("cpu")
    """Where gradients are computed."""

    def __init__(self, task: SparseTask, partition: Partition, size: int, rand: Rand) -> None:
        """Shard the in-memory or streamed training data, and find the embedding rows that evaluation needs."""
        train = task.train
        self._shares = (
            DataShards(train, partition, size, rand) if isinstance(train, Data) else StreamShards(train, size)
        )
        self.task, self.size, self.rand = task, size, rand
        self.shards = self._shares.shards if isinstance(self._shares, DataShards) else []
        """The indices of each worker's samples; none if they are streamed."""
        self.weights = self._shares.weights
        self.layout = TableLayout(task.rows, task.width)
        self.test_ids, self._test_x = find_distinct(task.test.x)
        """The ids of the rows that an evaluation needs, (t,), ascending."""

    def move_to(self, device: torch.device | str, *, model_only: bool = True) -> None:
        """Compute gradients on a device, to which only the rows of a batch move; the table stays on the CPU."""
        self.device = torch.device(device)

    def untrained_state(self, parameters: Rows) -> dict[str, Tensor]:
        """Return {}, since an embedding table has no state besides its trained rows."""
        return {}

    def initial(self, ids: Tensor) -> Tensor:
        """Return the initial values (n, width) of rows."""
        return self.task.initial(ids, self.rand.fold("model"))

    def batch(
        self, rank: int, step: int, size: int | Literal["full"], servers: int, by_remainder: bool = False
    ) -> SparseBatch:
        """Return a worker's batch of a step, counted from 0: that of `Training.batch`, or the next streamed rows.

        Args:
            by_remainder: whether rows are assigned to servers by their id's remainder; see `split_by_server`.
        """
        if isinstance(self._shares, StreamShards):
            x, y = self._shares.take(rank, step, size)
        else:
            assert isinstance(self.task.train, Data)
            indices = self._shares.indices(rank, step, size)
            x, y = self.task.train.x[indices], self.task.train.y[indices]
        ids, x = find_distinct(x)
        ids_by_server, places = split_by_server(ids, servers, by_remainder)
        return SparseBatch(ids_by_server, x if servers == 1 else places[x], y, len(y))

    def try_gradient(self, rank: int, step: int, batch: int | Literal["full"]) -> int:
        """Compute a worker's gradient of a step at the initial rows, and return its number of samples."""
        samples = self.batch(rank, step, batch, servers=1)
        _, gradient = self.gradient(self.initial(samples.ids[0]), samples)
        finish(gradient.device)
        return samples.size

    def gradient(self, rows: Tensor, batch: SparseBatch) -> tuple[float, Tensor]:
        """Return the loss of a batch, and its gradient (u, width) with respect to the touched rows (u, width).

        Raises:
            TaskError: if the loss is not finite, or the model or loss raises an exception.
        """
        rows = rows.detach().to(self.device).requires_grad_()
        try:
            loss = self.task.loss(self.task.model(rows, batch.x.to(self.device)), batch.y.to(self.device))
            if self.task.l2:
                loss = loss + self.task.l2 / 2 * rows.square().sum()
            (gradient,) = torch.autograd.grad(loss, rows)
        except QuorateError:
            raise
        except Exception as error:
            raise TaskError(f"the model or its loss failed: {describe_exception(error)}") from error
        value = loss.item()
        require_finite(value)
        return value, gradient.cpu()

    @torch.no_grad()
    def evaluate(self, parameters: Rows | Tensor) -> dict[str, float]:
        """Evaluate the model on the test data: `test_loss`, without the l2 penalty, and the task's metrics.

        Args:
            parameters: the rows (t, width) of `test_ids`, or all touched rows.
        """
        rows = look_up_rows(parameters, self.test_ids, self.initial) if isinstance(parameters, Rows) else parameters
        test = self.task.test
        try:
            outputs = torch.cat([self.task.model(rows, part) for part in self._test_x.split(_EVALUATION_BATCH)])
            values = {"test_loss": float(self.task.loss(outputs, test.y))}
            return values | {name: float(metric(outputs, test.y)) for name, metric in self.task.metrics.items()}
        except QuorateError:
            raise
        except Exception as error:
            raise TaskError(f"the evaluation on the test data failed: {describe_exception(error)}") from error

    def measure(self, parameters: Rows | Tensor) -> tuple[dict[str, float], dict[str, str]]:
        """Return the metrics of `evaluate` and an empty dict of failures, since a failing metric ends the run."""
        return self.evaluate(parameters), {}


def look_up_rows(table: Rows, ids: Tensor, initial: Callable[[Tensor], Tensor]) -> Tensor:
    """Return the rows (k, width) of ids (k,): those of a trained table, or `initial(ids)` for untouched ones."""
    rows = initial(ids)
    if len(table.ids):
        place = torch.searchsorted(table.ids, ids).clamp_max(len(table.ids) - 1)
        touched = table.ids[place] == ids
        rows[touched] = table.rows[place[touched]]
    return rows

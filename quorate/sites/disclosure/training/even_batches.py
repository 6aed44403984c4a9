"""Local training in which all rows of a site have the same weight, in an order that the server can't compute.

With a small learning rate, an update is a weighted sum of the rows' gradients. In plain training, the rows of a short
last batch weigh more, and those after a step limit nothing, so two rounds can differ by one person. Here that sum is
the gradient of all rows in every round.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields, replace
from typing import Any

import torch
from torch import Tensor

from quorate.core.errors import QuorateError
from quorate.federated.client import Client
from quorate.federated.local import Local, LocalWork, Trained, find_gpu, train
from quorate.tasks import Task
from quorate.tasks.data import hash_tensors
from quorate.training.gradient import Batch


def use_even_batches(clients: Client, min_batch: int) -> Client:
    """Return a client function that trains for whole epochs, in secret batches of at least `min_batch` rows."""
    data = clients.training.task.train
    # The rows are the secret, so a round that is repeated after a restart gives the same update.
    return _EvenClient(**_get_fields(clients), min_batch=min_batch, secret=hash_tensors(data.x, data.y))


def find_row_weights(task: Task, positions: Tensor) -> Tensor:
    """Return the weights (n,) of some training rows in the loss, which are those of their classes."""
    if isinstance(task.loss, torch.nn.CrossEntropyLoss) and task.loss.weight is not None:
        return task.loss.weight.cpu()[task.train.y[positions]]
    return torch.ones(len(positions))


def _get_fields(value: Any) -> dict[str, Any]:
    """Return the arguments from which a dataclass was built."""
    return {each.name: getattr(value, each.name) for each in fields(value)}


class _EvenWork(LocalWork):
    """Local work whose batches differ in size by at most one row."""

    def _epoch_batch_sizes(self, samples: int) -> list[int]:
        if not samples or self.batch == "full":
            return super()._epoch_batch_sizes(samples)
        steps = max(1, min(math.ceil(samples / self.batch), samples // self.smallest_batch))
        size, rest = divmod(samples, steps)
        return [size + 1] * rest + [size] * (steps - rest)


class _EvenLocal(Local):
    """A client's view of a round that plans `_EvenWork`."""

    def work(self, start: Tensor, **settings: Any) -> LocalWork:
        """Plan local steps. A step limit is rounded down to whole epochs, if it allows one."""
        work = _EvenWork(**_get_fields(super().work(start, **settings)))
        steps = len(work._epoch_batch_sizes(self.samples))
        if work.max_steps is not None and 0 < steps < work.max_steps:
            return replace(work, max_steps=work.max_steps - work.max_steps % steps)
        return work


@dataclass(frozen=True)
class _EvenClient(Client):
    """A client function whose steps count in proportion to the weight of their batches."""

    min_batch: int = 1
    secret: str = ""

    def local(self, client: int, round: int, shard: Tensor, numbers: Mapping[str, float]) -> Local:
        """Return a client's view of a round, with a secret random stream."""
        local = _EvenLocal(**_get_fields(super().local(client, round, shard, numbers)))
        smallest_batch = max(local.smallest_batch, self.min_batch)
        return replace(local, rand=local.rand.fold(self.secret), smallest_batch=smallest_batch)

    def train(self, works: Sequence[LocalWork]) -> list[Trained | QuorateError]:
        """Execute local work; an error takes the place of its result."""
        results = list[Trained | QuorateError]()
        for work in works:
            if work.batch == "full" or work.accumulates or not work.samples:
                results += super().train([work])
                continue
            try:
                results.append(self._train_evenly(work))
            except QuorateError as error:
                results.append(error)
        return results

    def _train_evenly(self, work: LocalWork) -> Trained:
        """Take steps whose loss is divided by the mean weight of a batch, and not by the weight of their own."""
        training = self.training
        rows = work.orders[0]
        mean_weight = float(find_row_weights(training.task, rows).sum()) / len(work._epoch_batch_sizes(len(rows)))
        trained = training.layout.numel - training.layout.buffers

        def compute_gradient(parameters: Tensor, batch: Batch) -> tuple[float, Tensor]:
            """Return the rescaled loss and gradient of a batch."""
            loss, gradient = training.gradient(parameters, batch)
            factor = float(find_row_weights(training.task, batch.indices).sum()) / mean_weight
            gradient[:trained] *= factor
            return factor * loss, gradient

        return train(compute_gradient, training.layout, work, find_gpu(training.gradient))

"""An MLP with hand-written forward and backward passes, which trains a chunk of clients at once."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from quorate.core.errors import QuorateError
from quorate.engines.local_training.fused_mlp import FusedMlp
from quorate.engines.local_training.layers import Mlp
from quorate.engines.local_training.losses import BatchedLoss
from quorate.engines.local_training.low_rank_mlp import LowRankUpdates, is_low_rank
from quorate.engines.local_training.steps import Steps, UpdateRule
from quorate.federated.lazy_updates import LazyUpdate
from quorate.federated.local import LocalWork, Trained
from quorate.tasks import Data
from quorate.training.task_errors import require_finite

_CACHED = 1 << 21  # parameter or input elements per chunk; roughly what fits in the CPU caches
_MOST_CLIENTS = 100  # of a chunk


@dataclass(frozen=True)
class ChunkResult:
    """The result of training a chunk of clients, as tensors that can be sent to another process.

    Args:
        losses: each client's loss at each step.
        parameters: each client's parameters (d,); empty if they are in low-rank form.
        factors: the `tensors` of `LowRankUpdates` if the parameters are in low-rank form, else None.
    """

    losses: list[list[float]]
    parameters: list[Tensor]
    factors: tuple[list[Tensor], list[Tensor], Tensor] | None = None


@dataclass(frozen=True)
class CompiledModel:
    """An MLP prepared for training many clients at once, with its loss and the training data.

    Args:
        l2: coefficient of the L2 penalty on the parameters.
        numel: d, the number of its parameters.
        data: the training data of all clients.
    """

    model: Mlp
    l2: float
    numel: int
    data: Data
    loss: BatchedLoss

    def chunk_size(self, sizes: Sequence[int]) -> int:
        """Return how many clients to train in one chunk, given the batch sizes of the chunk's first client."""
        rows, features = len(sizes) * max(sizes), self.data.x[0].numel()
        entries = rows * features if is_low_rank(self.model, rows) else self.numel
        return max(1, min(_MOST_CLIENTS, _CACHED // max(entries, 1)))

    def can_split(self, sizes: Sequence[int]) -> bool:
        """Return whether splitting a chunk gives bit-identical results: true unless the low-rank form is used."""
        return not is_low_rank(self.model, len(sizes) * max(sizes))

    @torch.no_grad()
    def train(self, works: Sequence[LocalWork]) -> ChunkResult:
        """Train a chunk of clients together; they must have the same `group_key`, and at least one step each."""
        model, steps, rule = self.model, Steps.from_works(works), UpdateRule.from_works(works, self.l2)
        _, count, b = steps.index.shape
        common_start = all(work.start is works[0].start for work in works)
        if rule.is_plain and is_low_rank(model, count * b) and common_start:
            updates = LowRankUpdates(model, works[0].start, len(works), rule)
            return ChunkResult(_trim_losses(updates.run(steps, self.data, self.loss), steps), [], updates.tensors)
        fused = FusedMlp(model, steps, rule)
        history = fused.run(self.data, self.loss)
        return ChunkResult(
            _trim_losses(history, steps), [fused.parameters(client, self.numel) for client in range(len(works))]
        )

    def results(self, works: Sequence[LocalWork], chunk: ChunkResult) -> Iterator[Trained | QuorateError]:
        """Yield the result of each client of a chunk."""
        parameters = chunk.parameters
        if chunk.factors is not None:
            updates = LowRankUpdates(self.model, works[0].start, len(works), UpdateRule.from_works(works, self.l2))
            updates.tensors = chunk.factors
            parameters = [LazyUpdate.from_batch(updates, client) for client in range(len(works))]
        for own, losses in zip(parameters, chunk.losses, strict=True):
            yield _client_result(own, losses)


def _trim_losses(history: Tensor, steps: Steps) -> list[list[float]]:
    """Convert the loss history (n, T) into one list per client, without the padded steps."""
    return [losses[: len(sizes) - sizes.count(0)] for losses, sizes in zip(history.tolist(), steps.sizes, strict=True)]


def _client_result(parameters: Tensor, losses: Sequence[float]) -> Trained | QuorateError:
    """Return a client's `Trained` result with its mean loss, or the error if a loss is not finite."""
    try:
        for loss in losses:
            require_finite(loss)
    except QuorateError as error:
        return error
    return Trained(parameters, sum(losses) / len(losses) if losses else 0.0, len(losses))

"""Loss normalisers across all workers' batches, so that the average gradient equals that of all their samples.

This matters for losses whose normaliser is not the number of samples; see `quorate.training.losses.loss_weights`. If
the targets are in memory and determine the normaliser, each worker counts all batches itself. Otherwise the workers
gather their counts, one for each term of the loss, before they compute the gradient.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

import torch
from torch import Tensor

from quorate.core.messages import Visibility
from quorate.core.node import Node
from quorate.exchange.aggregators import required_visibility
from quorate.exchange.exchange import Exchange
from quorate.training.gradient import Batch
from quorate.training.losses.loss_weights import combine_counts
from quorate.training.training import Training

_FORWARD = 1 / 3  # of the time of a gradient


def takes_mean(exchange: Exchange) -> bool:
    """Return whether an exchange averages updates, rather than using a robust aggregator, which needs them unscaled."""
    return required_visibility(exchange.aggregator) == Visibility.AGGREGATE_ONLY


class WholeBatch:
    """Normalises each worker's loss by the combined batch of all workers in a step.

    Args:
        node: the node of the workers, whose ranks are the numbers of their batches.
        size: the program's setting `batch`.
        gathers: whether the workers may use collectives; otherwise each reads the batches of all.
        active: whether the program averages the gradients of one step.
    """

    def __init__(
        self,
        node: Node,
        training: Training,
        exchange: Exchange,
        size: int | Literal["full"],
        *,
        gathers: bool = True,
        active: bool = True,
    ) -> None:
        """Decide whether each worker's loss is normalised by the combined batch of all workers."""
        self._node, self._training, self._size, self._gathers = node, training, size, gathers
        self._active = active and training.script is None and training.joins_batches
        self._weighs = self._active and takes_mean(exchange)

    async def join(
        self, parameters: Tensor, own: Batch, weights: Sequence[float] | None, sizes: Sequence[int] | None = None
    ) -> Batch:
        """Return this worker's batch with the normalisers of the whole batch; all workers call this in each step.

        Args:
            parameters: (d,), needed for a loss whose normaliser requires a forward pass.
            weights: the workers' weights in the average; None: equal weights.
            sizes: the workers' batch sizes, if the program has split the samples itself.
        """
        node, training = self._node, self._training
        if not self._weighs or not (loss := training.loss_weights).terms:
            return own
        if loss.assumed is not None:
            return own._replace(normalizers=loss.assumed)
        is_cheap = training.train.in_memory and not loss.need_forward
        if sizes is None and (is_cheap or not self._gathers):
            step = int(own.stream[-1])
            return own._replace(normalizers=training.count_step(parameters, step, self._size, own.parts))
        cost = _FORWARD * own.size if loss.need_forward else 0
        counted = await node.compute(training.count, parameters, own, samples=cost)
        mine = torch.tensor([own.size, *counted], dtype=torch.float64, device=parameters.device)
        rows = [each.tolist() for (each,) in await node.all_gather((mine,))]
        shares = weights or [1 / len(rows)] * len(rows)
        return own._replace(
            normalizers=combine_counts([row[1:] for row in rows], [int(row[0]) for row in rows], shares)
        )

    def scale_loss(self, loss: float, own: Batch, sizes: Sequence[int] | None = None) -> float:
        """Return the loss to commit, so that the mean over the workers is the loss of all samples; see `join`."""
        if not self._weighs:
            return loss
        return loss * (own.size / (self._training.mean_batch(self._size) if sizes is None else sum(sizes) / len(sizes)))

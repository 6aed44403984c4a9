"""Computes in one process the mean that several workers would decode, for tests and forecasts of quality."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from quorate.exchange.coded import messages
from quorate.exchange.coded.buckets import divide_model, has_sparse_rows, make_buckets


class CodedMean:
    """The states of all workers; they share the one that is equal on all.

    Args:
        gradients: Those of one worker in the first step, which give the shapes and show which are sparse.
        order: See `divide_model`.
    """

    def __init__(
        self, gradients: Sequence[Tensor], workers: int, bits: int, order: Sequence[int] | None = None
    ) -> None:
        sparse = {position for position, each in enumerate(gradients) if has_sparse_rows(each)}
        self._buckets = make_buckets(
            divide_model([each.shape for each in gradients], order, sparse), bits, gradients[0]
        )
        self._residuals: list[list[dict[int, Tensor | None]]] = [[{} for _ in range(workers)] for _ in self._buckets]
        self._owners = [messages.Owner() for _ in self._buckets]
        self.sent_bytes = 0
        """The length of one message of the last mean."""

    def average(self, gradients: Sequence[Sequence[Tensor]]) -> list[Tensor]:
        """Return the decoded mean, given each worker's gradients."""
        means = [torch.empty_like(each) for each in gradients[0]]
        self.sent_bytes = 0
        for bucket, residuals, owner in zip(self._buckets, self._residuals, self._owners, strict=True):
            form = bucket.format
            terms = []
            for own, bucket.residuals in zip(gradients, residuals, strict=True):
                terms += messages.write(form, [each.cpu() for each in bucket.encode(own.__getitem__)])
            mean = owner.average(form, terms)
            self.sent_bytes += len(mean)
            bucket.decode([each.to(means[0].device) for each in messages.read(form, [mean])], means.__getitem__)
        return means

"""The local steps of several clients side by side: the samples of each step, and the update rule."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

import torch
from torch import Tensor

from quorate.engines.local_training.layers import ParameterSlice
from quorate.federated.local import LocalWork
from quorate.tasks import Data
from quorate.training.optimizer import Optimizer


@dataclass(frozen=True)
class Steps:
    """The padded batches of all local steps of n clients, with the clients that have the most steps first.

    Args:
        works: the clients' local work, all with the same `group_key`.
        index: (n, T, b), positions in the training data; smaller batches are padded with the client's own samples.
        sizes: size of each client's T batches; 0 where it has no step.
    """

    works: Sequence[LocalWork]
    index: Tensor
    sizes: Sequence[Sequence[int]]

    @classmethod
    def from_works(cls, works: Sequence[LocalWork]) -> Steps:
        """Build the padded sample indices for clients that have at least one step each."""
        sizes = [work.sizes for work in works]
        longest, widest = max(map(len, sizes)), max(map(max, sizes))
        index = torch.stack([_padded_indices(work, widest, longest) for work in works])
        return cls(works, index, [each + [0] * (longest - len(each)) for each in sizes])

    @cached_property
    def active(self) -> list[int]:
        """Number of clients that have a batch, for each step."""
        return [sum(1 for each in self.sizes if each[step]) for step in range(self.index.shape[1])]

    def scale(self, dtype: torch.dtype) -> Tensor:
        """Return the weight (n, T, b) of each sample in its batch: 1 / size, and 0 for padding."""
        sizes = torch.tensor(self.sizes)
        is_sample = torch.arange(self.index.shape[2]) < sizes.unsqueeze(-1)
        return is_sample.to(dtype) / sizes.clamp_min(1).unsqueeze(-1)


def samples_at(data: Data, index: Tensor) -> tuple[Tensor, Tensor]:
    """Return the samples at positions (n, k) and their targets: (n, k, ...) each."""
    flat = index.flatten()
    x, y = (each.index_select(0, flat) for each in (data.x, data.y))  # faster than by `[]`
    return x.view(*index.shape, *x.shape[1:]), y.view(*index.shape, *y.shape[1:])


def _padded_indices(work: LocalWork, width: int, steps: int) -> Tensor:
    """Return one client's sample indices, padded to the shape (steps, width)."""
    pieces = []
    for order in work.orders:
        size = order.shape[0] if work.batch == "full" else min(work.batch, width)
        missing = -order.shape[0] % max(size, 1)
        rows = (torch.cat([order, order[:1].expand(missing)]) if missing else order).view(-1, size)
        pieces.append(rows if size == width else torch.cat([rows, rows[:, :1].expand(-1, width - size)], dim=1))
    rows = pieces[0] if len(pieces) == 1 else torch.cat(pieces)
    missing = steps - rows.shape[0]
    if missing > 0:
        return torch.cat([rows, rows[:1].expand(missing, -1)])
    return rows[:steps] if missing else rows


def group_key(work: LocalWork) -> tuple[object, ...]:
    """Return a key that is equal for works whose steps can be computed side by side."""
    trainable = None if work.trainable is None else tuple((place.start, place.stop) for place in work.trainable)
    terms = bool(work.proximal), work.anchor is not None, work.shift is not None
    return work.batch, id(work.optimizer), work.factor, work.proximal, terms, trainable, work.accumulates


def why_not_plain(optimizer: Optimizer) -> str | None:
    """Return why an optimizer's step is not plain SGD, `w - lr (gradient + weight_decay w)`; None if it is."""
    if optimizer.plain is not None:
        return None
    if optimizer.name.lower() != "sgd":
        return f"the optimizer is `{optimizer.name}`, not `sgd`"
    extra = next(
        (name for name, value in optimizer.settings.items() if name not in ("lr", "weight_decay") and value), ""
    )
    return f"the optimizer has `{extra}`"


@dataclass(frozen=True)
class UpdateRule:
    """The update of a step: w <- decay w + correction - lr gradient.

    Args:
        lr: the learning rate, already multiplied by the work's `factor`.
        decay: less than 1 with weight decay, an l2 penalty, or a proximal term.
        correction: additive term (n, d) from the proximal term and the gradient shift; (1, d) if it is the same for all
            clients; None for 0.
        trainable: slices of the parameters (d,) that are trained; None: all.
        l2: coefficient of the L2 penalty.
    """

    lr: float
    decay: float
    correction: Tensor | None
    trainable: tuple[slice, ...] | None
    l2: float

    @classmethod
    def from_works(cls, works: Sequence[LocalWork], l2: float) -> UpdateRule:
        """Build the update rule for works with the same `group_key`; `l2` is the objective's penalty coefficient."""
        first = works[0]
        assert first.optimizer.plain is not None
        lr, weight_decay = first.optimizer.plain
        lr *= first.factor
        correction = None
        if first.proximal or first.shift is not None:
            correction = torch.stack([_correction(work) for work in works]).mul_(lr)
        return cls(lr, 1 - lr * (l2 + weight_decay + first.proximal), correction, first.trainable, l2)

    @property
    def is_plain(self) -> bool:
        """Whether a step is `w - lr gradient`."""
        return self.decay == 1 and self.correction is None

    def trains(self, parameter: ParameterSlice) -> bool:
        """Return whether a whole parameter is trained."""
        if self.trainable is None:
            return True
        own = parameter.entries
        return any(place.start <= own.start and own.stop <= place.stop for place in self.trainable)

    def trains_partly(self, parameter: ParameterSlice) -> bool:
        """Return whether some elements of a parameter are trained, and others are not."""
        own = parameter.entries
        overlaps = any(place.start < own.stop and own.start < place.stop for place in self.trainable or ())
        return overlaps and not self.trains(parameter)

    def add_correction(self, values: Tensor, parameter: ParameterSlice) -> None:
        """Add the correction term in place to a parameter's values (m, ...) for the first m clients."""
        if self.correction is not None:
            values += parameter.view(self.correction[: len(values)])


def _correction(work: LocalWork) -> Tensor:
    """Return a client's constant update term (d,) before the learning rate: `proximal * anchor - shift`."""
    anchor = work.start if work.anchor is None else work.anchor
    correction = anchor * work.proximal if work.proximal else torch.zeros_like(anchor)
    return correction if work.shift is None else correction.sub_(work.shift)

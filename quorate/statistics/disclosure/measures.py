"""Coarsens the metrics that a site with rules sends with its replies, outside a study."""

from __future__ import annotations

import math
from typing import NamedTuple, Protocol

import torch
from torch import Tensor

from quorate.tasks import Data
from quorate.tasks.people.counting import count_people
from quorate.tasks.people.grouping import coarsen_accuracy, coarsen_by_class


class _TestData(Protocol):
    @property
    def how(self) -> str: ...

    @property
    def positions(self) -> Tensor: ...


class MeasuredRows(NamedTuple):
    """The samples on which a client measures a model.

    Args:
        positions: Their indices (n,) in `data`.
        group_sizes: The result of `list_group_sizes`; empty: metrics are exact.
    """

    data: Data
    positions: Tensor
    group_sizes: tuple[int, ...]

    @classmethod
    def select(cls, own: _TestData, train: Data, others: Data, group_sizes: tuple[int, ...]) -> MeasuredRows:
        """Return a client's samples, which are held out of `train`, or else are among `others`."""
        if own.how == "held out":
            return cls(train, own.positions, group_sizes)
        if own.how == "labels":
            return cls(others, torch.arange(len(others)), group_sizes)
        return cls(others, own.positions, group_sizes)

    @property
    def people(self) -> Tensor:
        """The id (n,) of each sample's person."""
        if self.data.origins is None:
            return self.positions
        return self.data.origins[self.positions].amax(dim=1)

    def coarsen_accuracy(self, accuracy: float) -> float:
        """Return the accuracy that may be sent."""
        for size in self.group_sizes:
            accuracy = coarsen_accuracy(accuracy, len(self.people.unique()), size)
        return accuracy

    def bound_accuracy_error(self) -> float:
        """Return by how much `coarsen_accuracy` can change an accuracy, rounded up to two decimals."""
        return math.ceil(50 * sum(size + 1 for size in self.group_sizes) / len(self.people.unique())) / 100

    def coarsen_scores(self, is_hit: Tensor, scores: Tensor) -> tuple[Tensor, Tensor]:
        """Return the outcomes (n,) and scores (n,) that a histogram may count; none if the people are too few."""
        if not self.group_sizes:
            return is_hit, scores
        people = self.people.numpy()
        if count_people(people) < max(self.group_sizes):
            return is_hit[:0], scores[:0]
        hits = is_hit.double().cpu().numpy()
        coarse = scores.cpu().numpy()
        for size in self.group_sizes:
            hits, coarse = coarsen_by_class(hits, coarse, people, size)
        return torch.from_numpy(hits == 1), torch.from_numpy(coarse)

"""A round in which clients only measure a model: nobody trains, and no update is sent.

Its sum is encoded and masked like those of a study. The masks have secrets of their own, since a study's sites are
fixed by its first sum, and need not be the clients of this round.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import cast

import torch
from torch import Tensor

from quorate.core.messages import Message
from quorate.federated import InMemoryReply, Request, Server
from quorate.federated.folds import Fold
from quorate.federated.pooled_measures import PooledMeasure
from quorate.federated.statistics import QUERY
from quorate.federated.statistics.attempts import Attempts, Incomplete, Missing
from quorate.federated.statistics.messages import CLEAR, MASKED, Format, Sums
from quorate.federated.statistics.rounds import StatisticsUnavailable, _format_missing
from quorate.privacy.secure_aggregation import Participant, Replies, Vault
from quorate.statistics import Shapes, Statistic

SCORING = "scoring"
"""The number that marks all requests of such a round, including those for its masks."""
_NAME = "score"
_LARGEST = 1e15  # of a weighted metric that can be encoded


def is_score(kind: str) -> bool:
    """Return whether a kind of request asks for a client's score of a model."""
    return kind.startswith(f"{QUERY}{_NAME}:")


def encode_mean(value: float | None, weight: float) -> Tensor:
    """Return a client's part (3,) of a weighted mean: its weighted value, its weight, and 1 if it has diverged."""
    if value is None:
        parts = [0.0, 0.0, 0.0]
    elif abs(weight * value) < _LARGEST:
        parts = [weight * value, weight, 0.0]
    else:
        parts = [0.0, weight, 1.0]
    return torch.tensor(parts, dtype=torch.float64)


@dataclass(frozen=True)
class _Shapes:
    """The part of a `Statistic` from which its messages follow."""

    name: str
    argument_shapes: Shapes
    summed_shapes: Shapes
    own_shapes: Shapes


@dataclass(frozen=True)
class Scoring:
    """Both halves of the round.

    Args:
        pooled: The metric, if it is pooled over rows; None: it is a mean of `encode_mean`.
    """

    sums: Sums
    pooled: PooledMeasure | None = None

    @cached_property
    def format(self) -> Format:
        """The format of the replies. A request has its parameters in their own dtype, not as arguments."""
        shape = (3,) if self.pooled is None else tuple(self.pooled.zeros().shape)
        return Format(cast(Statistic, _Shapes(_NAME, {}, {_NAME: shape}, {})), self.sums)

    def build_reply(self, client: int, request: Request, part: Tensor, own: Callable[[], Participant]) -> InMemoryReply:
        """Return the reply with a client's part of the sum, which is masked if the recipe has secure aggregation."""
        words = self.format.encode({_NAME: part.numpy()})
        messages = {CLEAR: words}
        if self.sums.protocol is not None:
            messages = {MASKED: self.sums.protocol.protect(words, {}, own())}
        return InMemoryReply(client, request.round, messages, {}, request.kind)

    async def collect(
        self, server: Server, request: Request, clients: Sequence[int], least: int, patience: float
    ) -> tuple[Tensor, list[int]]:
        """Return the sum of the clients' parts, and the clients in it; those that fail are left out.

        Args:
            request: The tensors that clients receive, and the first round number that is free.
            least: The smallest number of clients in the sum.
            patience: The seconds that clients have for a reply.

        Raises:
            StatisticsUnavailable: If too few clients answer.
        """
        attempts = _MarkedAttempts(server, self.sums, patience, request.round)
        missing = dict[int, Missing]()
        least = max(least, self.sums.least)
        while True:
            able = sorted(set(clients).difference(missing))
            if len(able) < least:
                causes = _format_missing(missing) or "the others are absent"
                raise StatisticsUnavailable(f"{len(able)} clients can score it, but {least} are needed: {causes}")
            try:
                total, _ = await attempts.run(self.format, request.tensors, able, False, lambda: None)
            except Incomplete as error:
                missing |= error.missing
            else:
                return total, able

    def compute_metric(self, total: Tensor) -> float:
        """Return the metric from the sum of all parts; NaN if no client has data, or the model has diverged."""
        if self.pooled is not None:
            return self.pooled.evaluate(total)
        weighted, weight, diverged = total.tolist()
        if diverged or weight <= 0:
            return math.nan
        return float(weighted / weight)


class _MarkedAttempts(Attempts):
    """Adds `SCORING` to each request."""

    async def _exchange(
        self,
        kind: str,
        requests: Mapping[int, Mapping[str, Message]],
        numbers: Mapping[str, float],
        like: Mapping[str, Message],
    ) -> tuple[Replies, dict[int, Missing]]:
        return await super()._exchange(kind, requests, {**numbers, SCORING: 1.0}, like)


def separate_secrets(own: Participant, fold: Fold | None) -> Participant:
    """Return a participant with masks that serve only the score of the run's model, or of a fold's."""
    prefix = _NAME if fold is None else f"{_NAME} {fold.design} {fold.number}"
    return replace(own, vault=_ScoreVault(own.vault, prefix))


@dataclass(frozen=True)
class _ScoreVault:
    """Stores the entries of `CompleteSums` under a prefix; the members' public keys stay shared."""

    vault: Vault
    prefix: str

    def _rename(self, name: str) -> str:
        return f"{self.prefix} {name}" if name.startswith("study ") else name

    def read(self, name: str) -> bytes | None:
        return self.vault.read(self._rename(name))

    def write(self, name: str, content: bytes) -> None:
        self.vault.write(self._rename(name), content)

    def delete(self, name: str) -> None:
        self.vault.delete(self._rename(name))

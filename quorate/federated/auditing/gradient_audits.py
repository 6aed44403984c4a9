"""Audits of untrusted clients: the server recomputes each client's first reply, and some of the later ones.

Later replies are drawn at random, outliers more often: replies whose gradients are far from the mean, given their
number of samples, since a mean over few samples is less precise. No reply is safe, and no outlier is excluded unless
the recomputation proves that its gradient is another one.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from quorate.core.errors import QuorateError
from quorate.exchange.outlier_scores import scores_from_distances
from quorate.federated import Reply, Request, Server
from quorate.federated.auditing.audits import Auditor
from quorate.federated.client import Client

_SERVER_TIME = 0.1  # share of its time in which the server recomputes later replies: clients may wait for it meanwhile


class GradientAudits:
    """Recomputes replies of clients that hold all training data.

    Args:
        server: the engine's `Server`.
        clients: the recipe's client function.
        decode: function that returns the gradient (d,) of a reply.
        per_step: expected number of replies recomputed per step, in addition to each client's first reply.
        tolerance: largest relative error of a gradient.
    """

    def __init__(
        self, server: Server, clients: Client, decode: Callable[[Reply], Tensor], per_step: float, tolerance: float
    ) -> None:
        """Create an auditor that recomputes clients' gradients with any simulated attack turned off."""
        honest = replace(clients.uplink, adversary=None, on_update=None, on_scores=None)
        shards = [torch.arange(0)] * server.size  # not used: each client has all samples
        self._auditor = Auditor(replace(clients, uplink=honest), shards, tolerance)
        self._server, self._decode, self._per_step = server, decode, per_step
        self._began, self._spent = server.now(), 0.0
        self.known: set[int] = set()
        """Clients of which a reply has been recomputed."""
        self.done = 0
        """Number of audits since this counter was last reset."""

    def moment(self, step: int) -> float:
        """Draw the fraction of a step's samples that must have arrived before the step's replies are audited.

        Clients can't predict it, and are usually still computing at that time, so they don't wait for the server. In a
        fifth of the steps it is 1, so that no reply can avoid audits by arriving late.
        """
        drawn = torch.rand((), generator=self._server.secret().fold("moment", step).generator())
        return min(1.0, float(drawn) / 0.8)

    def find_forgery(self, reply: Reply, request: Request) -> str | None:
        """Recompute a reply, and return how it differs; None if it does not.

        Raises:
            QuorateError: if it can't be recomputed.
        """
        self.done += 1
        forgery = self._auditor.find_forgery(reply, request)
        if forgery is None:
            self.known.add(reply.client)
        return forgery

    def find_forgeries(self, step: int, replies: Sequence[Reply], requests: Mapping[int, Request]) -> dict[int, str]:
        """Recompute some of a step's replies, and return how each forged one differs, by its index in `replies`.

        Args:
            requests: each reply's request, by the reply's index; a reply without one can't be recomputed.
        """
        now, forged = self._server.now(), dict[int, str]()
        if not self._per_step or self._spent > _SERVER_TIME * (now - self._began):
            return forged
        for place in self._draw(step, replies, requests.keys()):
            try:
                forgery = self.find_forgery(replies[place], requests[place])
            except QuorateError:  # of the task, on this machine: it proves nothing
                continue
            if forgery is not None:
                forged[place] = forgery
        self._spent += self._server.now() - now
        return forged

    def _draw(self, step: int, replies: Sequence[Reply], places: Collection[int]) -> list[int]:
        """Randomly pick the indices of the replies to recompute, favouring those with high outlier scores."""
        stream = self._server.secret().fold("audit", step, len(replies)).generator()
        whole, part = divmod(self._per_step, 1)
        count = min(int(whole) + int(float(torch.rand((), generator=stream, dtype=torch.float64)) < part), len(places))
        if not count:
            return []
        scores = self._scores(replies)
        chances = torch.tensor([1 + min(scores[place], 1e6) ** 2 for place in places], dtype=torch.float64)
        drawn = torch.multinomial(chances, count, generator=stream).tolist()
        return [list(places)[each] for each in drawn]

    def _scores(self, replies: Sequence[Reply]) -> tuple[float, ...]:
        """Return the outlier score of each reply, normalised for its number of samples."""
        counts = [reply.numbers["samples"] for reply in replies]
        mean = torch.zeros_like(self._decode(replies[0]))
        for reply, count in zip(replies, counts, strict=True):
            mean.add_(self._decode(reply), alpha=count / sum(counts))
        return scores_from_distances(
            [
                float((self._decode(reply) - mean).norm()) * math.sqrt(count)
                for reply, count in zip(replies, counts, strict=True)
            ]
        )

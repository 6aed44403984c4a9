"""A synchroniser that waits for a quorum of workers, then for a grace period, and not for all."""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from quorate.core.messages import Message
from quorate.core.node import Departed, Node
from quorate.core.prng import StepContext
from quorate.exchange.codecs import State
from quorate.exchange.exchange import Exchange
from quorate.training.training import Training

HOST = 0
"""The rank of the synchroniser."""
UPDATE, MERGED, DEADLINE = 1, 2, 3  # tags
_LOOKS = 10  # at which a grace period may end early


def append_header(message: Message, synchronisation: int, about: int) -> Message:
    """Append a tensor with the synchronisation number and one more integer to a message, ragged or not.

    Args:
        about: for a worker's update, its number of local steps; for the combined update, whether the receiver's is
            included.
    """
    return type(message)((*message, torch.tensor([synchronisation, about])))


class Deadline:
    """Tracks, on a worker, which synchronisations have reached their quorum.

    Args:
        end: the number of the last synchronisation, plus 1.
    """

    def __init__(self, node: Node, end: int) -> None:
        """Start tracking, on one worker, which synchronisations have reached their quorum."""
        self._node, self._end, self._last = node, end, -1

    def has_passed(self, synchronisation: int) -> bool:
        """Return whether a synchronisation has reached its quorum, so that this worker should stop its local steps."""
        return synchronisation <= self._last

    async def listen(self) -> None:
        """Receive the numbers of synchronisations that have their quorum, until the run ends."""
        while self._last < self._end:
            _, (last,) = await self._node.recv(HOST, (torch.tensor([0]),), DEADLINE)
            self._last = int(last)


class Synchroniser:
    """Combines the updates of the workers that arrive in time; it runs in the background on rank 0.

    Args:
        codec_state: the codec state for encoding the combined updates.
        first: the number of the first synchronisation.
        ends: the steps, counted from 1, after which there is a synchronisation.
        quorum: number of workers for which it waits.
        grace: seconds for which it then waits for the others.
    """

    def __init__(
        self,
        node: Node,
        exchange: Exchange,
        training: Training,
        codec_state: State,
        first: int,
        ends: Sequence[int],
        quorum: int,
        grace: float,
    ) -> None:
        """Prepare rank 0 to combine updates once `quorum` workers have sent one and the grace period is over."""
        self._node, self._exchange, self._training = node, exchange, training
        self._server = replace(exchange, adversary=None, on_update=None)
        self.codec_state = codec_state
        self._first, self._ends, self._quorum, self._grace = first, ends, quorum, grace
        self._done = 0
        """Synchronisations done in this run."""
        self._alive = set(range(node.size))
        self._received = dict.fromkeys(range(node.size), first - 1)
        """The number of each worker's last update."""
        self._updates: dict[int, tuple[Tensor, int]] = {}
        """The updates (d,) of this synchronisation, and the steps behind them, by rank."""
        self._has_quorum = False
        self._timers: list[Awaitable[None]] = []
        self._sent: dict[int, list[Awaitable[None]]] = {}

    async def serve(self) -> None:
        """Receive the workers' updates and send back combined ones, until all synchronisations are done."""
        node, like = self._node, self._training.initial()
        expected = append_header(self._exchange.emits(like), 0, 0)
        end = self._first + len(self._ends)
        while any(self._received[rank] < end - 1 for rank in self._alive):
            try:
                src, (*message, about) = await node.recv(None, expected, UPDATE)
            except Departed as departure:
                self._alive.discard(departure.rank)
            else:
                await self._wait_for_sends(src)
                self._received[src] = int(about[0])
                if self._received[src] == self._first + self._done:
                    context = StepContext(self._ends[self._done] - 1, src, node.size, self._training.rand)
                    self._updates[src] = self._exchange.decode(tuple(message), like, context), int(about[1])
            self._advance()
        for rank in sorted(self._alive):
            self._send(rank, (torch.tensor([end]),), DEADLINE)
        for rank in list(self._sent):
            await self._wait_for_sends(rank)
        for timer in self._timers:
            await timer

    def _advance(self) -> None:
        """Combine the updates if none is missing; once there is a quorum, ask the others for theirs."""
        missing = self._alive - self._updates.keys()
        if self._done == len(self._ends):
            return
        if not missing:
            self._combine()
        elif not self._has_quorum and len(self._updates) >= min(self._quorum, len(self._alive)):
            self._has_quorum = True
            for rank in sorted(missing):
                self._send(rank, (torch.tensor([self._first + self._done]),), DEADLINE)
            self._timers.append(self._node.background(self._combine_after_grace(self._done)))

    async def _combine_after_grace(self, number: int) -> None:
        """Wait for the grace period, then combine the updates unless that has already happened."""
        until = self._node.now() + self._grace
        while self._done == number and (left := until - self._node.now()) > 0:
            await self._node.sleep(min(left, self._grace / _LOOKS))
        if self._done == number:
            self._combine()

    def _combine(self) -> None:
        """Aggregate the received updates, weighted by steps and worker weight, and send the result to all workers."""
        ranks, training, size = sorted(self._updates), self._training, self._node.size
        counts = [self._updates[rank][1] * training.relative_weight(rank) for rank in ranks]
        total = sum(counts)
        weights = [each / total if total else 1 / len(ranks) for each in counts]
        context = StepContext(self._ends[self._done] - 1, HOST, size, training.rand)
        mean = self._exchange.combine([self._updates[rank][0] for rank in ranks], weights, context, ranks)
        message, self.codec_state = self._server.encode(mean, self.codec_state, context)
        for rank in sorted(self._alive):
            self._send(rank, append_header(message, self._first + self._done, int(rank in self._updates)), MERGED)
        self._updates, self._has_quorum = {}, False
        self._done += 1

    def _send(self, rank: int, message: Message, tag: int) -> None:
        """Start sending a message to a rank, and remember the pending send."""
        self._sent.setdefault(rank, []).append(self._node.send(rank, message, tag))

    async def _wait_for_sends(self, rank: int) -> None:
        """Wait for all pending sends to a worker; mark it as gone if it has departed."""
        for sending in self._sent.pop(rank, ()):
            try:
                await sending
            except Departed:
                self._alive.discard(rank)

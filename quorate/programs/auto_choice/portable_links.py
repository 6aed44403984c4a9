"""Gives a simulated node the connections that real processes have for workers that follow the others."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Awaitable, Sequence
from functools import partial
from typing import Any

import torch

from quorate.core.messages import Message, Ragged
from quorate.core.node import Node
from quorate.exchange.collectives.common.two_hops import Combine, StartHops, Wait, start_in_background

_QUEUE_TAG = (1 << 19) + 1
_CLOSED = -1  # in place of a series


class _Queues:
    """Queues of bytes between every two ranks, like the `PeerQueues` of processes."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._series = 0
        self._peers = [each for each in range(node.size) if each != node.rank]
        self._arrived: defaultdict[tuple[int, int], deque[bytearray]] = defaultdict(deque)  # by series and rank
        self._sending: list[Awaitable[None]] = []
        self._reading: defaultdict[int, deque[Awaitable[None]]] = defaultdict(deque)
        for rank in self._peers:
            self._begin_reading(rank)

    def _begin_reading(self, rank: int) -> None:
        self._reading[rank].append(self._node.background(self._read(rank)))

    async def _read(self, rank: int) -> None:
        """Take one message, and leave the next one to another task, so that `receive` can wait for each."""
        like = Ragged(
            (torch.empty(0, dtype=torch.int64, device="cpu"), torch.empty(0, dtype=torch.uint8, device="cpu"))
        )
        _, (series, data) = await self._node.recv(rank, like, _QUEUE_TAG)
        if series != _CLOSED:
            self._arrived[int(series), rank].append(bytearray(data.numpy()))
            self._begin_reading(rank)

    def begin_series(self) -> None:
        """Drop all messages that their senders have sent before the same call; all ranks make it."""
        self._series += 1

    def send(self, rank: int, data: bytes) -> None:
        """Queue a message."""
        body = torch.empty(0, dtype=torch.uint8, device="cpu")
        if data:
            body = torch.frombuffer(bytearray(data), dtype=torch.uint8)
        message = Ragged((torch.tensor([self._series], device="cpu"), body))
        self._sending.append(self._node.send(rank, message, _QUEUE_TAG))

    def has_message(self, rank: int) -> bool:
        """Return whether `receive` would return at once."""
        return bool(self._arrived[self._series, rank])

    async def receive(self, rank: int) -> bytearray:
        """Wait for a rank's next message."""
        while not self.has_message(rank):
            await self._reading[rank].popleft()
        return self._arrived[self._series, rank].popleft()

    async def close(self) -> None:
        """End all tasks; all ranks must call this."""
        self._series = _CLOSED
        for rank in self._peers:
            self.send(rank, b"")
        for sent in self._sending:
            await sent
        for reading in self._reading.values():
            while reading:
                await reading.popleft()


class _TimedGroup:
    """The node of some ranks, which notes after how many seconds the first hop from each has arrived."""

    def __init__(self, node: Node, ranks: Sequence[int], arrivals: list[float]) -> None:
        self._group = node.among(ranks)
        self._ranks = ranks
        self._arrivals = arrivals
        self._began = node.now()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._group, name)

    def recv(self, source: int, like: Message, tag: int) -> Awaitable[tuple[int, Message]]:
        """Receive a message."""
        return self._group.background(self._receive(source, like, tag))

    async def _receive(self, source: int, like: Message, tag: int) -> tuple[int, Message]:
        received = await self._group.recv(source, like, tag)
        self._arrivals[self._ranks[source]] = self._group.now() - self._began
        return received


class PortableLinks:
    """A node with the private methods of a `ProcessNode` that followers use, built on any node's messages."""

    progress = (0, 0)

    def __init__(self, node: Node) -> None:
        self._node = node
        self._queues: _Queues | None = None
        self._arrivals = [0.0] * node.size

    def __getattr__(self, name: str) -> Any:
        return getattr(self._node, name)

    def count_call(self) -> None:
        """Count nothing, since a simulation itself tells who waits for whom."""

    def _open_hops(self, ranks: Sequence[int] | None = None) -> StartHops:
        if ranks is None:
            return partial(start_in_background, self._node)

        def start(
            parts: Sequence[Message], combine: Combine, like: Sequence[Message], lane: int, wait: Wait = None
        ) -> Awaitable[list[Message]]:
            group: Any = _TimedGroup(self._node, ranks, self._arrivals)  # only now, since followers are no members
            return start_in_background(group, parts, combine, like, lane, wait)

        return start

    def _get_arrivals(self) -> list[float]:
        return self._arrivals

    def _open_queues(self) -> _Queues:
        if self._queues is None:
            self._queues = _Queues(self._node)
        return self._queues

    async def _receive_queued(self, rank: int) -> bytearray:
        return await self._open_queues().receive(rank)

    async def close(self) -> None:
        """End the queues; all ranks must call this."""
        if self._queues is not None:
            await self._queues.close()

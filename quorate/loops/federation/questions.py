"""A server's open questions to its workers, and the bytes within their messages."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Generator, Mapping, Sequence
from math import inf

import torch

from quorate.core.messages import Message
from quorate.core.terminal import escape_line
from quorate.programs.rounds.messages import (
    InvalidMessage,
    Packet,
    Question,
    Reply,
)

type Waiting[T] = Generator[None, None, T]
"""Yields as long as it waits for replies."""
Tensors = Mapping[str, Message]


def write_bytes(content: bytes) -> Message:
    """Return bytes as a message."""
    return (torch.frombuffer(bytearray(content), dtype=torch.uint8),)


def read_bytes(tensors: Tensors, name: str) -> bytes:
    """Invert `write_bytes`, or raise `InvalidMessage`."""
    if [each.dtype for each in tensors.get(name, ())] != [torch.uint8]:
        raise InvalidMessage(f"a message without `{name}`")
    return tensors[name][0].numpy().tobytes()


def run_together[T](tasks: Sequence[Waiting[T]]) -> Waiting[list[T]]:
    """Wait for several tasks at once."""
    results: dict[int, T] = {}
    while True:
        for number, task in enumerate(tasks):
            if number not in results:
                try:
                    next(task)
                except StopIteration as end:
                    results[number] = end.value
        if len(results) == len(tasks):
            return [results[each] for each in range(len(tasks))]
        yield


class Questions:
    """Sends questions by a function that takes the worker and the packet."""

    def __init__(self, send: Callable[[int, Packet], None]) -> None:
        self._send = send
        self._numbers = itertools.count()
        self._open: dict[int, dict[int, Packet | None]] = {}  # by connected worker, and by number
        self.now = 0.0
        """The time, which the server sets."""

    def join(self, worker: int) -> None:
        """Note a new connection; questions on an earlier one get no reply."""
        self._open[worker] = {}

    def leave(self, worker: int) -> None:
        """Give up a worker's replies."""
        self._open.pop(worker, None)

    def receive(self, worker: int, reply: Reply, tensors: Tensors) -> None:
        """Take a reply, unless it is too late."""
        if reply.number in self._open.get(worker, ()):
            self._open[worker][reply.number] = Packet(reply, tensors)

    def ask(self, worker: int, topic: str, tensors: Tensors, seconds: float = inf) -> Waiting[Tensors | str | None]:
        """Return a worker's reply, or the reason of its refusal; None if it leaves, or takes too long."""
        replies = self._open.get(worker)
        if replies is None:
            return None
        number = next(self._numbers)
        replies[number] = None
        deadline = self.now + seconds
        self._send(worker, Packet(Question(number=number, topic=topic), tensors))
        while replies[number] is None and self._open.get(worker) is replies and self.now < deadline:
            yield
        packet = replies.pop(number)
        if packet is None:
            return None
        assert isinstance(packet.header, Reply)
        return escape_line(packet.header.refusal) or packet.tensors

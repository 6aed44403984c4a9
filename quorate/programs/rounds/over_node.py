"""Connects a server and its workers by a `Node`, so that a simulation gives their messages the time that they take."""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress

import torch

from quorate.core.node import Departed, Node
from quorate.programs.rounds.messages import HEADERS, Arrival, Farewell, Header, Hello, Packet, State, dump_header
from quorate.programs.rounds.server import Server

_PACKETS, _WAKE = 1, 2  # tags
_LOOKS = 32  # at which a wait with a timeout may end
_SHORT_SLEEP, _OVERSLEEP = 0.002, 0.002  # in seconds, and as a share of the time so far
_UNCONFIRMED = 256  # sends that are not awaited yet; older ones have long been completed


class _Channel:
    """The packets between this rank and one other: a header, and then the tensors as a message of their own."""

    def __init__(self, node: Node, peer: int) -> None:
        self._node = node
        self._peer = peer
        self._sends: deque[Awaitable[None]] = deque()

    def send(self, packet: Packet) -> None:
        shapes = {
            name: [(str(each.dtype).removeprefix("torch."), list(each.shape)) for each in message]
            for name, message in packet.tensors.items()
        }
        text = json.dumps([dump_header(packet.header), shapes], separators=(",", ":")).encode()
        head = torch.frombuffer(bytearray(text), dtype=torch.uint8)
        self._sends.append(self._node.send(self._peer, (torch.tensor([len(text)], device="cpu"),), _PACKETS))
        self._sends.append(self._node.send(self._peer, (head,), _PACKETS))
        tensors = tuple(each for message in packet.tensors.values() for each in message)
        if tensors:
            self._sends.append(self._node.send(self._peer, tensors, _PACKETS))

    async def receive(self, on_header: Callable[[Header], None] = lambda _: None) -> Arrival:
        node = self._node
        _, (length,) = await node.recv(self._peer, (torch.tensor([0], device="cpu"),), _PACKETS)
        _, (head,) = await node.recv(self._peer, (torch.empty(int(length), dtype=torch.uint8, device="cpu"),), _PACKETS)
        fields, shapes = json.loads(bytes(head.tolist()))
        header = HEADERS.validate_python(fields)
        began = node.now()
        if not shapes:
            return Arrival(Packet(header), began)
        on_header(header)
        specs = [each for message in shapes.values() for each in message]
        like = tuple(torch.empty(shape, dtype=getattr(torch, dtype), device="cpu") for dtype, shape in specs)
        received = iter((await node.recv(self._peer, like, _PACKETS))[1])
        tensors = {name: tuple(next(received) for _ in message) for name, message in shapes.items()}
        return Arrival(Packet(header, tensors), node.now(), node.now() - began)

    async def confirm(self, keep: int = 0) -> None:
        """Wait for all sends but the last `keep`."""
        while len(self._sends) > keep:
            with suppress(Departed):
                await self._sends.popleft()


class NodeLink:
    """A worker's `Link` to the server at a rank; `close` must be awaited after the last model."""

    def __init__(self, node: Node, server: int, hello: Hello) -> None:
        self._node = node
        self._channel = _Channel(node, server)
        self._arrivals: deque[Arrival] = deque()
        self._is_waiting = False
        self._channel.send(Packet(hello))
        self._listening = node.background(self._listen())

    def now(self) -> float:
        """Return the node's time."""
        return self._node.now()

    def log(self, text: str) -> None:
        """Show nothing, since programs have no log."""

    def send(self, packet: Packet) -> None:
        """Start to send a packet."""
        self._channel.send(packet)

    def note_welcome(self) -> int:
        """Return the rank, since this connection never breaks."""
        return self._node.rank

    async def receive(self, timeout: float | None) -> Arrival | None:
        """Return the next packet; None if none has arrived within `timeout` seconds."""
        await self._channel.confirm(_UNCONFIRMED)
        for _ in range(_LOOKS if timeout else 0):
            if not self._arrivals:
                await self._node.sleep((timeout or 0.0) / _LOOKS)
        if timeout is None and not self._arrivals:
            self._is_waiting = True
            await self._node.recv(self._node.rank, (torch.zeros(1, device="cpu"),), _WAKE)
        return self._arrivals.popleft() if self._arrivals else None

    async def close(self) -> None:
        """Wait for all calls on the node."""
        await self._listening
        await self._channel.confirm()

    async def _listen(self) -> None:
        while True:
            arrival = await self._channel.receive()
            self._arrivals.append(arrival)
            if self._is_waiting:  # a node has no events, so the waiting coroutine gets a message
                self._is_waiting = False
                await self._node.send(self._node.rank, (torch.zeros(1, device="cpu"),), _WAKE)
            if isinstance(arrival.packet.header, State) and arrival.packet.header.is_last:
                return


class NodeServer:
    """Runs a server on a rank, for all ranks before it."""

    def __init__(self, node: Node, server: Server) -> None:
        self._node = node
        self._server = server
        self._channels = {rank: _Channel(node, rank) for rank in range(node.rank)}
        self._active = set(self._channels)

    async def run(self) -> None:
        """Serve the workers until each has the last model or has left."""
        node = self._node
        readers = [node.background(self._read(rank)) for rank in self._channels]
        while self._active and not (self._server.has_model and self._server.record.is_over):
            # A sleep can't be interrupted, and the last one would count as time of the run.
            longest = max(_SHORT_SLEEP, _OVERSLEEP * node.now())
            await node.sleep(min(longest, self._server.find_pause(node.now())))
            self._advance()
        for reader in readers:
            await reader
        for channel in self._channels.values():
            await channel.confirm()

    def _advance(self) -> None:
        for rank, packet in self._server.advance(self._node.now()):
            self._channels[rank].send(packet)

    async def _read(self, rank: int) -> None:
        def announce(header: Header) -> None:
            self._server.announce(rank, header)
            self._advance()

        channel = self._channels[rank]
        with suppress(Departed):
            while True:
                arrival = await channel.receive(announce)
                header = arrival.packet.header
                if isinstance(header, Hello):
                    self._server.join(rank, header)
                else:
                    self._server.receive(rank, arrival)
                if isinstance(header, Farewell):
                    break
                self._advance()
                await channel.confirm(_UNCONFIRMED)
        self._server.leave(rank)
        self._active.discard(rank)
        self._advance()

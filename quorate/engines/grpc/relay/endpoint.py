"""Sends and receives a rank's messages in chunks, with credit-based flow control.

A rank may send another rank up to a window of bytes that no receive call expects yet, and more once those are consumed,
so that neither a slow rank's nor the server's memory fills up. Memory for a message is allocated only when a call
expects tensors of its shapes and dtypes.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Collection, Mapping
from concurrent.futures import Future
from dataclasses import dataclass, field

import numpy as np
import torch
from torch import Tensor

from quorate.core.errors import DataError, RunError
from quorate.core.messages import RAGGED_BYTES, Message, Ragged, describe_message
from quorate.core.node import Departed
from quorate.engines.grpc.relay.encryption import PairCipher
from quorate.engines.grpc.relay.protocol import WINDOW, Credit, Envelope, Part, window_cost
from quorate.network.frames import MalformedMessage, MessageHeader, Spec
from quorate.network.serialization import Blob, byte_ranges, describe_mismatch, deserialize, message_specs

_NAME = "message"
_AHEAD = 1  # messages per sender and tag that are buffered ahead of a call, if shaped like the previous one
Received = tuple[int, Message]


@dataclass(eq=False)
class _Outgoing:
    """A message that is being sent."""

    tag: int
    blob: Blob
    sent: Future[None]
    position: int = 0


@dataclass(eq=False)
class _Incoming:
    """A message that is being received.

    Args:
        content: (n,) of uint8, of which `position` bytes have arrived.
        call: the receive call that the message is for; None if there is none yet.
    """

    tag: int
    spec: Spec
    content: Tensor
    call: _Call | None
    position: int = 0


@dataclass(eq=False)
class _Call:
    """A receive call that is waiting for a message.

    Args:
        src: the sender; None: any of `members`, or any rank at all if these are None.
    """

    src: int | None
    like: Message
    tag: int
    result: Future[Received]
    members: Collection[int] | None = None

    def accepts(self, src: int, tag: int) -> bool:
        """Return whether a message with this sender and tag matches this call."""
        return tag == self.tag and (src == self.src if self.src is not None else self.is_member(src))

    def is_member(self, src: int) -> bool:
        """Return whether a rank is among the senders that this call allows."""
        return self.members is None or src in self.members

    def validate_spec(self, spec: Spec) -> None:
        """Check that a message's shapes and dtypes match those that this call expects.

        Raises:
            MalformedMessage: if they don't; it names the received and the expected tensors.
        """
        like = self.like
        if isinstance(like, Ragged):  # where it has no rows, any number of them will do
            shapes = [(len(each) or RAGGED_BYTES, *each.shape[1:]) for each in like]
            pairs = zip(shapes, like, strict=True)
            like = Ragged(torch.empty(shape, dtype=each.dtype, device="meta") for shape, each in pairs)
        if describe_mismatch([spec], {_NAME: like}) is None and (
            not spec.ragged or byte_ranges([spec])[1] <= RAGGED_BYTES
        ):
            return
        sent = ", ".join(f"{dtype}{list(shape)}" for dtype, shape in spec.tensors)
        raise MalformedMessage(
            f"{sent or 'an empty message'} instead of {describe_message(self.like)} (tag {self.tag})",
            "run all ranks with the same recipe, on data of the same form",
        )


@dataclass(eq=False)
class _Peer:
    """The state of the traffic between this rank and one other rank.

    Args:
        credit: bytes that may be sent now.
        pending: total bytes in `arrived`.
        consumed: bytes consumed from the peer for which no credit has been returned yet.
        gone: why the peer has stopped sending; "" while it is active.
        ended: whether the peer's program has ended normally.
        known: shapes and dtypes of the last message with each tag.
    """

    credit: int
    outgoing: deque[_Outgoing] = field(default_factory=deque)
    arrived: deque[tuple[MessageHeader, bytes | memoryview]] = field(default_factory=deque)
    incoming: _Incoming | None = None
    pending: int = 0
    consumed: int = 0
    gone: str = ""
    ended: bool = False
    known: dict[int, Spec] = field(default_factory=dict)


class Endpoint:
    """Sends and receives the messages of one rank.

    `send` and `receive` are called by the program's thread, all other methods on the event loop.

    Args:
        transmit: sends a header, and the bytes after it, to a rank.
        chunk: chunk size in bytes.
        ciphers: the encryption of messages between two clients, by rank.
        on_invalid: callback that receives a rank that has sent an invalid message, and must lead to a call of
            `mark_departed` or `fail`. If None, the error ends this rank's program.
    """

    def __init__(
        self,
        rank: int,
        size: int,
        transmit: Callable[[int, MessageHeader, bytes], None],
        chunk: int,
        ciphers: Mapping[int, PairCipher] | None = None,
        on_invalid: Callable[[int, MalformedMessage], None] | None = None,
    ) -> None:
        """Set up one rank's message queues, with a flow-control window for each other rank."""
        self.rank, self.size = rank, size
        self._loop = asyncio.get_running_loop()
        self._transmit, self._chunk, self._ciphers = transmit, chunk, ciphers or {}
        self._on_invalid = on_invalid or self._fail_on_invalid_message
        self._window = WINDOW * chunk
        self._peers = {peer: _Peer(self._window) for peer in range(size) if peer != rank}
        self._waiting = list[_Call]()
        self._received = list[tuple[int, int, Message]]()  # before they were due: source, tag and message
        self._notified = set[tuple[int, int]]()  # (rank, tag) departures already reported to a receive from any rank
        self._error: RunError | None = None

    def send(self, dst: int, message: Message, tag: int) -> Future[None]:
        """Start sending a message; the future completes when its tensors may be modified again."""
        sent: Future[None] = Future()
        if dst == self.rank:
            self._loop.call_soon_threadsafe(self._deliver_to_self, tag, message)
            sent.set_result(None)
            return sent
        outgoing = _Outgoing(tag, Blob({_NAME: message}, self._chunk), sent)
        self._loop.call_soon_threadsafe(self._enqueue, dst, outgoing)
        return sent

    def receive(
        self, src: int | None, like: Message, tag: int, members: Collection[int] | None = None
    ) -> Future[Received]:
        """Return a future for the next message with a tag that no earlier call takes; see `Node.recv`.

        Args:
            members: the ranks that may send it; None for all.
        """
        result: Future[Received] = Future()
        self._loop.call_soon_threadsafe(self._register_call, _Call(src, like, tag, result, members))
        return result

    # Sending.

    def _enqueue(self, dst: int, outgoing: _Outgoing) -> None:
        """Queue an outgoing message for rank `dst`, and transmit as much as flow control allows."""
        self._peers[dst].outgoing.append(outgoing)
        self._transmit_next(dst)

    def _transmit_next(self, dst: int) -> None:
        """Send as many chunks to a rank as it has given credit for."""
        peer = self._peers[dst]
        while peer.outgoing:
            message = peer.outgoing[0]
            if self._error is not None or (peer.gone and not peer.ended):
                peer.outgoing.popleft()
                message.sent.set_exception(self._error or Departed(dst, peer.gone))
                continue
            blob, start = message.blob, message.position
            stop = min(blob.bytes, start + self._chunk)
            cipher = self._ciphers.get(dst)
            charge = window_cost(b"") + stop - start + (16 if cipher else 0)
            if charge > peer.credit and not peer.ended:
                return
            if not peer.ended:  # else nobody will receive it
                peer.credit -= charge
                header: MessageHeader = Part(src=self.rank, dst=dst)
                if not start:
                    header = Envelope(src=self.rank, dst=dst, tag=message.tag, tensors=blob.specs[0])
                content = blob.read(start, stop)
                self._transmit(
                    dst, header, content if cipher is None else cipher.encrypt(content, _associated_data(header))
                )
            message.position = stop
            if stop == blob.bytes:
                peer.outgoing.popleft()
                message.sent.set_result(None)

    def _peer(self, rank: int) -> _Peer:
        """Return the transfer state for another rank; raise `MalformedMessage` if there is no such rank."""
        if rank not in self._peers:
            raise MalformedMessage(f"a message from rank {rank}, which does not exist")
        return self._peers[rank]

    # Receiving.

    def handle_frame(self, header: MessageHeader, content: bytes | memoryview) -> None:
        """Handle a message chunk or a credit that has arrived from another rank.

        Raises:
            MalformedMessage: if there is no such rank.
        """
        assert isinstance(header, Envelope | Part | Credit)
        peer = self._peer(header.src)
        if isinstance(header, Credit):
            peer.credit += header.bytes
            if peer.credit > self._window:
                self._on_invalid(header.src, MalformedMessage("more flow-control credit than its window allows"))
            self._transmit_next(header.src)
        elif peer.pending + peer.consumed + window_cost(content) > self._window:
            self._on_invalid(header.src, MalformedMessage("more data than it had credit for"))
        else:
            peer.arrived.append((header, content))
            peer.pending += window_cost(content)
            self._consume_chunks(header.src)

    def _consume_chunks(self, src: int) -> None:
        """Consume the chunks queued from a rank for as long as their messages are expected, and return credit to it."""
        peer = self._peers[src]
        try:
            while peer.arrived and self._error is None:
                header, content = peer.arrived[0]
                if peer.incoming is None:
                    if not isinstance(header, Envelope):
                        raise MalformedMessage("a message part without a preceding header")
                    peer.incoming = self._begin_message(src, peer, header)
                    if peer.incoming is None:
                        return
                elif not isinstance(header, Part):
                    raise MalformedMessage("a new message before the previous one was complete")
                peer.arrived.popleft()
                peer.pending -= window_cost(content)
                peer.consumed += window_cost(content)
                if 4 * peer.consumed >= self._window:
                    self._transmit(src, Credit(src=self.rank, dst=src, bytes=peer.consumed), b"")
                    peer.consumed = 0
                self._append_chunk(src, peer, peer.incoming, header, content)
        except MalformedMessage as error:
            peer.arrived.clear()
            self._on_invalid(src, error)

    def _begin_message(self, src: int, peer: _Peer, header: Envelope) -> _Incoming | None:
        """Allocate the buffer for an incoming message; return None if nothing expects the message yet."""
        tag, spec = header.tag, header.tensors
        call = next((each for each in self._waiting if each.accepts(src, tag)), None)
        if call is None:
            ahead = sum((src, tag) == each[:2] for each in self._received)
            if peer.known.get(tag) != spec or ahead >= _AHEAD:
                return None
        else:
            call.validate_spec(spec)
            self._waiting.remove(call)
        peer.known[tag] = spec
        return _Incoming(tag, spec, torch.empty(byte_ranges([spec])[1], dtype=torch.uint8), call)

    def _append_chunk(
        self, src: int, peer: _Peer, incoming: _Incoming, header: MessageHeader, content: bytes | memoryview
    ) -> None:
        """Copy a chunk into its message's buffer, decrypting it if needed, and deliver the message once complete."""
        if src in self._ciphers:
            try:
                content = self._ciphers[src].decrypt(content, _associated_data(header))
            except DataError as error:
                raise MalformedMessage(f"a message that can't be decrypted: {error.problem}") from error
        start, incoming.position = incoming.position, incoming.position + len(content)
        if incoming.position > len(incoming.content) or (not len(content) and len(incoming.content)):
            raise MalformedMessage("a message whose length differs from the announced one")
        if len(content):
            incoming.content.numpy()[start : incoming.position] = np.frombuffer(content, dtype=np.uint8)
        if incoming.position == len(incoming.content):
            peer.incoming = None
            message = deserialize([incoming.spec], incoming.content)[_NAME]
            if incoming.call is not None:
                incoming.call.result.set_result((src, message))
            else:
                self._deliver(src, incoming.tag, message)

    def _deliver(self, src: int, tag: int, message: Message) -> None:
        """Pass a complete message to the first call that waits for it, or keep it."""
        call = next((each for each in self._waiting if each.accepts(src, tag)), None)
        if call is None:
            self._received.append((src, tag, message))
            return
        call.validate_spec(message_specs({_NAME: message})[0])
        self._waiting.remove(call)
        call.result.set_result((src, message))

    def _deliver_to_self(self, tag: int, message: Message) -> None:
        """Deliver a message that this rank sent to itself, failing the endpoint if it is malformed."""
        try:
            self._deliver(self.rank, tag, message)
        except MalformedMessage as error:
            self._fail_on_invalid_message(self.rank, error)

    def _register_call(self, call: _Call) -> None:
        """Register a receive call, and match it against the messages that have already arrived."""
        if self._error is not None:
            call.result.set_exception(self._error)
            return
        self._waiting.append(call)
        kept = enumerate(self._received)
        place = next((place for place, each in kept if call.accepts(*each[:2])), None)
        if place is not None:
            received = self._received.pop(place)
            try:
                self._deliver(*received)
            except MalformedMessage as error:
                self._on_invalid(received[0], error)
        for src in self._peers if call.src is None else [call.src]:
            if src != self.rank:
                self._consume_chunks(src)
        self._fail_receives()

    def _fail_on_invalid_message(self, src: int, error: MalformedMessage) -> None:
        """Fail the whole endpoint with a `RunError` that names the rank that sent a malformed message."""
        self.fail(RunError(f"rank {src} has sent {error.problem}", error.hint))

    # Ranks that leave, and the end.

    def mark_departed(self, rank: int, why: str, ended: bool = False) -> None:
        """Record that a rank will send nothing more; messages that it sent earlier can still be received.

        Args:
            ended: whether the rank's program has ended normally.

        Raises:
            MalformedMessage: if there is no such rank.
        """
        peer = self._peer(rank)
        peer.gone, peer.ended = peer.gone or why, ended
        self._transmit_next(rank)
        self._fail_receives()

    def _fail_receives(self) -> None:
        """Fail the receive calls that wait for departed ranks; a receive from any rank fails once per departed rank."""
        for call in list(self._waiting):
            peers = [rank for rank in self._peers if call.is_member(rank)]
            gone = [rank for rank in peers if self._peers[rank].gone and not self._has_queued_message(rank, call.tag)]
            if call.src is not None:
                chosen = call.src if call.src in gone else None
            else:
                left = (rank for rank in gone if not self._peers[rank].ended and (rank, call.tag) not in self._notified)
                chosen = next(left, gone[0] if len(gone) == len(peers) and gone else None)
            if chosen is not None:
                self._waiting.remove(call)
                if call.src is None:
                    self._notified.add((chosen, call.tag))
                call.result.set_exception(Departed(chosen, self._peers[chosen].gone))
        for rank, peer in self._peers.items():
            incoming = peer.incoming
            if peer.gone and not peer.arrived and incoming is not None:  # the rest of it will never come
                peer.incoming = None
                if incoming.call is not None:
                    incoming.call.result.set_exception(Departed(rank, peer.gone))

    def _has_queued_message(self, src: int, tag: int) -> bool:
        """Return whether a message with this tag has arrived from a rank, but has not been consumed yet."""
        return any(isinstance(header, Envelope) and header.tag == tag for header, _ in self._peers[src].arrived)

    def fail(self, error: RunError) -> None:
        """Fail all pending and future sends and receives with `error`."""
        self._error = self._error or error
        waiting, self._waiting = self._waiting, []
        waiting += [peer.incoming.call for peer in self._peers.values() if peer.incoming and peer.incoming.call]
        for call in waiting:
            if not call.result.done():
                call.result.set_exception(self._error)
        for rank in self._peers:
            self._transmit_next(rank)


def _associated_data(header: MessageHeader) -> bytes:
    """Return the header bytes that are authenticated together with an encrypted chunk."""
    return header.model_dump_json().encode()

"""Point-to-point connections of real workers: the failure of one worker ends its own connections and no others.

A process group in which a call has failed or timed out can't be used again, and a pending call can't be cancelled. So
each pair of workers that exchanges messages with tags above 0 has a gloo group of its own. A thread on either side
receives all the time, and the program takes the messages from a `Mailbox`.

A message is a header and payloads (`framing`). Receives for the next header and for the next payloads of each tag are
posted in advance: otherwise gloo requests the buffer by a message of its own, which costs a round trip. For ragged
messages, receives are posted in the sizes of the last few.

A message that the program does not expect yet does not hold up later ones: `mailbox` says what becomes of it.

What a header announces is checked before memory is allocated: it may be forged, but not announce more bytes than the
program expects, or than there is room for unexpected messages. Peers must implement gloo's protocol correctly, though:
gloo aborts the process if more bytes arrive than the posted buffer holds.
"""

from __future__ import annotations

import atexit
import datetime
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.distributed_c10d import PrefixStore, Store

from quorate.core.errors import QuorateError
from quorate.core.group_node import TAG_STEP
from quorate.core.messages import Message, Ragged, size_in_bytes
from quorate.core.node import Departed
from quorate.engines.processes import framing
from quorate.engines.processes.detours import wrap_store_for_relays
from quorate.engines.processes.mailbox import Mailbox, UnexpectedMessage
from quorate.engines.processes.packing import type_signature
from quorate.engines.processes.unawaited_sends import Sending, UnawaitedSends

GROUP_TAG = 0
"""The tag of messages over the process group; messages with any other tag use a point-to-point connection."""
GATHER_TAG = 1 << 20
"""The tag of all-gathers over point-to-point connections; also the largest tag, before a group's offset is added."""

_HEADER = 0  # gloo's tag of headers
_UNUSED = 2  # gloo's tag of messages that are never sent
_CLOSE = -1  # in place of the tag, in the last header of a connection
_CLOSED = "its connection was closed"
_CLOSE_TIMEOUT = 10.0  # seconds for all peers together to close their connections
_CHECK_INTERVAL = 1.0  # seconds of waiting for a connection after which the peer's heartbeats are checked
_AT_ONCE = datetime.timedelta(milliseconds=1)
_IDLE = datetime.timedelta(days=365)  # a program that waits for a message has its own timeout
_RECENT = 3  # messages of a tag and type signature, in whose sizes receives are posted
_AHEAD = 8  # receives that are posted for the buckets of an all-gather
_BUCKETS = range(1 << 16, 1 << 22)  # bytes of such a message
_SHORT = 1 << 18  # bytes up to which a second receive is posted, for the message that arrives while one is read


class PeerConnections:
    """The connections of one worker to all others, made when the first is needed.

    Args:
        store: shared by all ranks.
        timeout: seconds in which a peer must connect, and take or send the payloads of a message.
    """

    def __init__(self, rank: int, size: int, store: Store, timeout: float) -> None:
        """Create the mailbox and the state for each peer, without connecting yet."""
        self._rank = rank
        self._size = size
        self._store = store
        self._timeout = datetime.timedelta(seconds=timeout)
        self.mailbox = Mailbox()
        self._pairs: dict[int, Any] = {}  # by peer, the gloo group of two
        self._ready = {peer: threading.Event() for peer in range(size) if peer != rank}  # connected, or failed
        self._sending = threading.Lock()
        self._unawaited = {peer: UnawaitedSends() for peer in self._ready}
        self._disconnected: set[int] = set()
        self._opened = False
        self._threads: list[tuple[int, threading.Thread]] = []  # with their peers
        # Kept until the connections are closed: gloo stops reading a connection, notifications for pending sends
        # included, when a message arrives for a posted receive whose buffer is gone (`gloo/transport/tcp/pair.cc`).
        self._receivers: list[_Receiver] = []

    def open(self) -> None:
        """Start to connect to all peers; a connection is ready when both sides have called this."""
        if not self._opened:
            self._opened = True
            atexit.register(self.close)
            for peer in self._ready:
                self._start_thread(peer, partial(self._serve, peer, self._store.clone()))

    def _start_thread(self, peer: int, run: Callable[[], None]) -> None:
        """Run a function in a daemon thread, and record the thread as belonging to a peer's connection."""
        thread = threading.Thread(target=run, name=f"quorate-connection-{peer}", daemon=True)
        self._threads.append((peer, thread))
        thread.start()

    def disconnect(self, peer: int, reason: str) -> None:
        """Treat a peer as failed: calls that wait for it raise `Departed`."""
        self._disconnected.add(peer)
        self.mailbox.peer_failed(peer, reason)
        self._ready[peer].set()

    def send(
        self, dst: int, message: Message, tag: int, check: Callable[[], None] = lambda: None
    ) -> Callable[[], None]:
        """Start sending a message, and return a function that waits until its tensors may be modified again.

        Args:
            check: raises an error if the receiver has failed.
        """
        self.open()
        while not self._ready[dst].wait(_CHECK_INTERVAL):  # a peer may fail before it has connected
            try:
                check()
            except RuntimeError as error:
                raise self._mark_closed(dst, "it never connected") from error
        if dst in self._disconnected:
            raise Departed(dst, "it is disconnected")
        self._unawaited[dst].release()
        pair = self._pairs[dst]
        other = _rank_in_pair(dst, self._rank)
        signature = type_signature(message)
        header, payloads = framing.encode(message, tag, signature)
        try:
            with self._sending:
                works = [pair.send([header.tensor], other, _HEADER)]
                for number, (payload, content) in enumerate(payloads):
                    key = _PayloadKey(tag, signature, number, payload.buffer_size)
                    works.append(pair.send([content], other, _gloo_tag(key)))
        except RuntimeError as error:
            raise self._mark_closed(dst) from error

        sending = Sending(works, (header, payloads), self._unawaited[dst], check, size_in_bytes(message))

        def wait() -> None:
            """Wait for the send to complete; on an error or timeout, mark the connection as closed and raise."""
            try:
                sending.wait()
            except RuntimeError as error:
                text = str(error).lower()
                reason = _CLOSED
                if "timed out" in text or "timeout" in text:
                    reason = f"it did not receive a message of tag {tag % TAG_STEP} in time"
                raise self._mark_closed(dst, reason) from error

        return wait

    def _mark_closed(self, peer: int, reason: str = _CLOSED) -> Departed:
        """Disconnect a peer, and return the `Departed` error for the caller to raise."""
        self.disconnect(peer, reason)
        return Departed(peer, reason)

    def _serve(self, peer: int, store: Store) -> None:
        """Connect to a peer and receive its messages, on a thread of this connection."""
        low, high = sorted((self._rank, peer))
        try:
            pair_store = PrefixStore(f"pair-{low}-{high}", wrap_store_for_relays(store))
            pair = dist.ProcessGroupGloo(pair_store, _rank_in_pair(self._rank, peer), 2, self._timeout)
        except (RuntimeError, ValueError) as error:
            self.disconnect(peer, f"it never connected [{str(error).splitlines()[0][:120]}]")
            return
        self._pairs[peer] = pair
        self._ready[peer].set()
        receiver = _Receiver(
            pair,
            _rank_in_pair(peer, self._rank),
            peer,
            self.mailbox,
            lambda run: self._start_thread(peer, partial(self._run_receiver, peer, run)),
        )
        self._receivers.append(receiver)
        self._run_receiver(peer, receiver.run)

    def _run_receiver(self, peer: int, run: Callable[[], None]) -> None:
        """Run a receive loop, and pass any error on to the program through the mailbox."""
        try:
            run()
        except QuorateError as error:
            self.mailbox.fail(error)
        except ConnectionError as error:
            self.disconnect(peer, str(error))
        except Exception as error:
            self.mailbox.fail(QuorateError(f"rank {peer} sent an invalid message: {type(error).__name__}: {error}"))

    def close(self) -> None:
        """Announce to all peers that no message follows, and wait until they have done the same.

        A thread that still waits in gloo when the process ends would abort it. So connections that are still open after
        the timeout are broken off; at once if the peer may wait until a message is received.
        """
        atexit.unregister(self.close)
        self.mailbox.close()
        for peer, unawaited in self._unawaited.items():
            unawaited.close()
            if unawaited.thread is not None:
                self._threads.append((peer, unawaited.thread))
        until = time.monotonic() + _CLOSE_TIMEOUT
        sent = []
        for peer, pair in self._pairs.items():
            header = framing.Header()
            header.write(_CLOSE)
            with suppress(RuntimeError):
                if peer not in self._disconnected:
                    work = pair.send([header.tensor], _rank_in_pair(peer, self._rank), _HEADER)
                    sent.append((header, work))
        for _, work in sent:
            remaining = datetime.timedelta(seconds=until - time.monotonic())
            with suppress(RuntimeError):
                work.wait(max(_AT_ONCE, remaining))
        for peer, thread in list(self._threads):
            if not self.mailbox.has_unfetched_payloads(peer):
                thread.join(max(0.0, until - time.monotonic()))
            if thread.is_alive() and peer in self._pairs:
                with suppress(RuntimeError):  # a call that times out closes its connection
                    self._pairs[peer].recv(
                        [torch.empty(1, device="cpu")], _rank_in_pair(peer, self._rank), _UNUSED
                    ).wait(_AT_ONCE)
                thread.join(_CLOSE_TIMEOUT)
        self._pairs.clear()
        self._receivers.clear()


def _rank_in_pair(rank: int, partner: int) -> int:
    """Return a worker's rank, 0 or 1, in the gloo group that it forms with a partner."""
    return int(rank > partner)


class _PayloadKey(NamedTuple):
    """Identifies the payloads that a posted receive matches."""

    tag: int
    signature: int
    number: int
    size: int


class _RefusedReceive(NamedTuple):
    """A receive on a broken connection. It fails when it is awaited, so messages that arrived before are delivered."""

    error: RuntimeError

    def wait(self, *timeout: datetime.timedelta) -> None:
        """Raise gloo's error."""
        raise self.error


class _Receiver:
    """The receiving side of one connection.

    Args:
        start: runs a function on another thread, which reports its error like that of `run`.
    """

    def __init__(
        self, pair: Any, other: int, peer: int, mailbox: Mailbox, start: Callable[[Callable[[], None]], None]
    ) -> None:
        self._pair = pair
        self._other = other
        self._peer = peer
        self._mailbox = mailbox
        self._headers: deque[tuple[framing.Header, Any]] = deque()
        self._posted: dict[_PayloadKey, deque[tuple[Tensor, Any]]] = {}
        self._recent: dict[tuple[int, int], deque[tuple[_PayloadKey, ...]]] = {}
        self._buffers = BufferPool()
        self._posting = threading.Lock()  # for receives of payloads
        self._start = start

    def _start_receive(self, buffer: Tensor, gloo_tag: int) -> Any:
        """Start a receive into a buffer, and return gloo's work, or a stand-in if the connection is broken."""
        try:
            return self._pair.recv([buffer], self._other, gloo_tag)
        except RuntimeError as error:
            return _RefusedReceive(error)

    def _post_header(self, header: framing.Header) -> None:
        """Post a receive for the next message header, into `header`."""
        work = self._start_receive(header.tensor, _HEADER)
        self._headers.append((header, work))

    def _post(self, key: _PayloadKey, count: int = 1) -> None:
        """Post receives for a payload until `count` of them are pending."""
        posted = self._posted.setdefault(key, deque())
        while len(posted) < count:
            buffer = self._buffers.take(key.size)
            work = self._start_receive(buffer, _gloo_tag(key))
            posted.append((buffer, work))

    def _post_expected(self) -> None:
        """Post receives for the payloads of messages that the program expects, sized like the most recent ones."""
        expected = self._mailbox.expected_from(self._peer)
        with self._posting:
            for (tag, signature), like in expected.items():
                if (tag, signature) not in self._recent:
                    fixed: Iterable[framing.Payload] = ()
                    if not isinstance(like, Ragged):
                        fixed = framing.fixed_framing(framing.message_shapes(like)).payloads
                    self._recent[tag, signature] = deque([_payload_keys(tag, signature, fixed)], _RECENT)
                for keys in self._recent[tag, signature]:
                    for key in keys:
                        self._post(key, 2 if key.size <= _SHORT else 1)

    def _post_for_buckets(self, tag: int, signature: int) -> None:
        """Post further receives if gathered messages repeat their size, so that no bucket waits for a round trip."""
        with self._posting:
            recent = self._recent[tag, signature]
            is_repeated = len(recent) > 1 and recent[-1] == recent[-2]
            if tag % TAG_STEP != GATHER_TAG or not is_repeated or sum(key.size for key in recent[-1]) not in _BUCKETS:
                return
            for key in recent[-1]:
                self._post(key, _AHEAD)
        while len(self._headers) < _AHEAD:
            self._post_header(framing.Header())

    def run(self) -> None:
        """Receive until the peer closes the connection.

        Raises:
            QuorateError: if a message is invalid.
            ConnectionError: if the connection breaks, or times out.
        """
        self._post_header(framing.Header())
        self._post_header(framing.Header())
        self._post_expected()
        while True:
            header, work = self._headers.popleft()
            _wait(work, "it sent nothing", _IDLE)
            tag, signature, *rows = header.numbers
            if tag == _CLOSE:
                self._mailbox.peer_closed(self._peer)
                return
            if tag < 0 or not GROUP_TAG < tag % TAG_STEP <= GATHER_TAG:
                raise QuorateError(f"rank {self._peer} sent a message with the invalid tag {tag}")
            like = self._mailbox.template(self._peer, tag, signature, rows)
            if like is None:
                self._post_header(framing.Header())
                self._hold(header, tag, signature)
                if not self._mailbox.wait_for_room(self._peer):
                    return
                continue
            message = self._receive_message(header, tag, signature, rows, like)
            self._post_header(header)
            self._post_expected()
            self._post_for_buckets(tag, signature)
            self._mailbox.put(self._peer, tag, message)

    def _receive_message(
        self, header: framing.Header, tag: int, signature: int, rows: Sequence[int], like: Message
    ) -> Message:
        """Receive the payloads of an expected message; return the message."""
        shapes, (in_header, payloads) = framing.announced_framing(rows, like, self._peer)
        keys = _payload_keys(tag, signature, payloads)
        with self._posting:
            self._recent.setdefault((tag, signature), deque(maxlen=_RECENT)).append(keys)
        received = [
            (payload, self._receive_payload(key, payload.size)) for payload, key in zip(payloads, keys, strict=True)
        ]
        return type(like)(framing.decode(header, received, in_header, shapes))

    def _receive_payload(self, key: _PayloadKey, size: int) -> Tensor:
        """Receive a payload and return its buffer, which may be longer than `size`."""
        with self._posting:
            self._post(key)
            buffer, work = self._posted[key].popleft()
        _wait(work, f"it sent none of the {size} bytes that it had announced")
        return buffer

    def _hold(self, header: framing.Header, tag: int, signature: int) -> None:
        """Store an unexpected message in the mailbox, and receive its payloads now if there is room for them."""
        sizes = header.buffer_sizes
        payloads = None
        if sizes is not None and self._mailbox.has_room(self._peer, tag, sizes):
            keys = (_PayloadKey(tag, signature, number, size) for number, size in enumerate(sizes))
            payloads = [self._receive_payload(key, key.size) for key in keys]
        if self._mailbox.hold(self._peer, UnexpectedMessage(header, payloads)):
            self._start(self._fetch)

    def _fetch(self) -> None:
        """Receive the payloads that have stayed with the sender, each when its message is expected.

        Raises:
            QuorateError, ConnectionError: see `run`.
        """
        while True:
            found = self._mailbox.next_to_fetch(self._peer)
            if found is None:
                return
            message, like = found
            received = self._receive_message(message.header, message.tag, message.signature, message.rows, like)
            self._mailbox.put_fetched(self._peer, message.tag, received)


def _payload_keys(tag: int, signature: int, payloads: Iterable[framing.Payload]) -> tuple[_PayloadKey, ...]:
    """Return the key of each payload of a message: tag, type signature, position and buffer size."""
    return tuple(_PayloadKey(tag, signature, number, payload.buffer_size) for number, payload in enumerate(payloads))


def _wait(work: Any, on_timeout: str, *timeout: datetime.timedelta) -> None:
    """Wait until a receive is complete, by default for the timeout of the connection.

    Raises:
        ConnectionError: if the connection breaks, or times out, which `on_timeout` describes.
    """
    try:
        work.wait(*timeout)
    except RuntimeError as error:
        if "timed out" in str(error).lower():
            raise ConnectionError(f"{on_timeout} in time") from error
        raise ConnectionError(_CLOSED) from error


def _gloo_tag(key: _PayloadKey) -> int:
    """Return gloo's tag for a payload: a hash of its key, so that it never matches a receive of a different size.

    gloo aborts the process if a message is longer than the buffer that it matches.
    """
    signature = key.signature
    number = key.number << 40 | key.size
    mixed = (key.tag * 0x9E3779B97F4A7C15 ^ signature * 0xBF58476D1CE4E5B9 ^ number * 0x94D049BB133111EB) >> 17
    return (mixed ^ mixed >> 31) & 0x7FFFFFFF | 1


class BufferPool:
    """Receive buffers of one connection, each reused when no tensor refers to it any more.

    The allocator may return freed memory to the system, which maps it again page by page: for 4 MB, that takes about as
    long as the transfer through a socket. Buffers of sizes that were not requested lately are freed all the same.

    A tensor holds the view of the buffer that it was made from, so a buffer is free when its last view is gone.
    """

    _PER_SIZE = _AHEAD + 2  # those that are posted, one that the program reads, and one in between
    _RECENT = 64  # requests

    def __init__(self) -> None:
        self._buffers: dict[int, list[tuple[bytearray, weakref.ref[np.ndarray[Any, Any]]]]] = {}
        self._last_request: dict[int, int] = {}
        self._requests = 0

    def take(self, size: int) -> Tensor:
        """Return an uninitialised tensor of `size` bytes, at least 1."""
        self._requests += 1
        self._last_request[size] = self._requests
        stale = [old for old, last in self._last_request.items() if last <= self._requests - self._RECENT]
        for old in stale:
            del self._buffers[old]
            del self._last_request[old]
        buffers = self._buffers.setdefault(size, [])
        place = next((place for place, (_, view) in enumerate(buffers) if view() is None), len(buffers))
        if place == self._PER_SIZE:
            return torch.empty(size, dtype=torch.uint8, device="cpu")
        if place < len(buffers):
            memory, _ = buffers.pop(place)
        else:
            memory = bytearray(size)
        view = np.frombuffer(memory, dtype=np.uint8)
        buffers.insert(place, (memory, weakref.ref(view)))
        return torch.from_numpy(view)

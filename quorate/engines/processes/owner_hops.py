"""Two hops for byte strings of any length: each rank sends each owner a part, and each owner sends all its result.

Calls overlap, unlike those of `two_hops`. The second hop of one travels beside the first hop of the next, so that a
step's buckets together wait for only two latencies.
"""

from __future__ import annotations

import atexit
import selectors
import socket
import struct
import threading
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import accumulate, pairwise
from typing import Any, Protocol

import torch

from quorate.core.thread_count import initialize_thread_count
from quorate.engines.processes.socket_mesh import SocketMesh

Combine = Callable[[Sequence[bytes]], bytes]
"""Returns an owner's result, given each rank's part for it. It may run on another thread."""

_HEADER = struct.Struct("<I")  # twice the length of a message, plus its hop
_READ = 1 << 18  # bytes at most
_CLOSE_TIMEOUT = 10.0  # seconds


class Hops(Protocol):
    """One rank's calls; all ranks make the same ones, in one order."""

    is_early: bool
    """Whether parts leave at once, and `send` needs nothing of the other ranks."""

    def send(self, parts: Sequence[bytes], combine: Combine) -> None:
        """Begin a call with this rank's part for each owner."""

    def wait_for_first_hops(self, calls: int) -> None:
        """Wait until this rank has combined the oldest calls whose results it has yet to take."""

    def receive(self) -> list[bytes]:
        """Return each owner's result of the oldest call."""

    def close(self) -> None:
        """Release the connections, without any communication."""


class SocketHops:
    """Moves the bytes on a thread of its own; see `Hops`. A failure is a `RuntimeError`, as with gloo.

    Args:
        mesh: The connections, which have been made.
        timeout: The seconds without any progress after which a wait fails.
    """

    is_early = True

    def __init__(self, mesh: SocketMesh, rank: int, timeout: float) -> None:
        self._mesh = mesh
        self._rank = rank
        self._timeout = min(timeout, threading.TIMEOUT_MAX)
        size = len(mesh.peers) + 1
        # In this order, the ranks don't all send to the same one at first.
        self._others = [(rank + distance) % size for distance in range(1, size)]
        self._begun: deque[tuple[Sequence[bytes], Combine]] = deque()
        self._combines: deque[Combine] = deque()
        self._leaving = [deque[memoryview]() for _ in range(size)]
        self._coming = [bytearray() for _ in range(size)]
        self._parts = [deque[bytes]() for _ in range(size)]
        self._results = [deque[bytes]() for _ in range(size)]
        self._left = set[int]()  # the ranks that have closed their connections
        self._moved = 0  # bytes, which show a wait that the call advances
        self._error = ""
        self._is_closing = False
        self._changed = threading.Condition()
        self._bell, self._ringer = socket.socketpair()
        self._thread = threading.Thread(
            target=self._serve, args=(torch.get_num_threads(),), name="quorate-owner-hops", daemon=True
        )
        self._thread.start()
        atexit.register(self.close)  # a thread that is in torch's code when the process ends would abort it

    def send(self, parts: Sequence[bytes], combine: Combine) -> None:
        """Queue a call; any thread may do so."""
        self._begun.append((parts, combine))
        self._ring()

    def _ring(self) -> None:
        with suppress(OSError):  # the next wait reports why the thread has ended
            self._ringer.send(b"\0")

    def wait_for_first_hops(self, calls: int) -> None:
        """See `Hops`, also for `receive`."""
        self._wait(lambda: len(self._results[self._rank]) >= calls)

    def receive(self) -> list[bytes]:
        """Wait for the results, and return them."""
        self._wait(lambda: all(self._results))
        return [each.popleft() for each in self._results]

    def _wait(self, is_done: Callable[[], bool]) -> None:
        def has_lost_peer() -> bool:
            needs_part = bool(self._combines) and any(not self._parts[each] for each in self._left)
            needs_result = bool(self._results[self._rank]) and any(not self._results[each] for each in self._left)
            return needs_part or needs_result

        with self._changed:
            while not is_done():
                moved = self._moved
                if self._error or has_lost_peer():
                    self.abort()
                    raise RuntimeError(self._error or "a peer has closed its connection")
                if not self._changed.wait(self._timeout) and moved == self._moved:
                    raise RuntimeError(f"no bytes were sent or received for {self._timeout:g} s")

    def _serve(self, threads: int) -> None:
        initialize_thread_count(threads)
        scratch = memoryview(bytearray(_READ))
        try:
            with selectors.PollSelector() as selector:
                selector.register(self._bell, selectors.EVENT_READ)
                for rank, peer in self._mesh.peers.items():
                    selector.register(peer, selectors.EVENT_READ, rank)
                while not self._is_closing or any(self._leaving):
                    self._advance(selector, scratch)
        except Exception as error:
            self._mesh.abort()
            with self._changed:
                self._error = str(error) or type(error).__name__
                self._changed.notify_all()

    def _advance(self, selector: selectors.BaseSelector, scratch: memoryview) -> None:
        """Wait for an event, and then do all that it allows."""
        for key, events in selector.select():
            if key.data is None:
                self._bell.recv_into(scratch)
            elif events & selectors.EVENT_READ and not self._read(key.data, scratch):
                selector.unregister(key.fileobj)
        while self._begun:
            parts, combine = self._begun.popleft()
            self._parts[self._rank].append(parts[self._rank])
            self._combines.append(combine)
            self._post(parts, hop=0)
        while all(self._parts):
            with self._changed:
                combine = self._combines.popleft()
            result = combine([each.popleft() for each in self._parts])
            self._post([result] * len(self._parts), hop=1)
            self._results[self._rank].append(result)
        for rank in self._others:
            if rank not in self._left:
                self._write(rank)
                events = selectors.EVENT_READ | selectors.EVENT_WRITE * bool(self._leaving[rank])
                selector.modify(self._mesh.peers[rank], events, rank)
        if self._results[self._rank] or self._left:
            with self._changed:
                self._changed.notify_all()

    def _post(self, messages: Sequence[bytes], hop: int) -> None:
        for rank in self._others:
            if rank not in self._left:
                self._leaving[rank].append(memoryview(_HEADER.pack(2 * len(messages[rank]) + hop) + messages[rank]))
                self._write(rank)

    def _write(self, rank: int) -> None:
        queue = self._leaving[rank]
        with suppress(BlockingIOError):
            while queue:
                count = self._mesh.peers[rank].send(queue[0])
                self._moved += count
                queue[0] = queue[0][count:]
                if not queue[0]:
                    queue.popleft()

    def _read(self, rank: int, scratch: memoryview) -> bool:
        """Take the bytes that have arrived from a rank; return False if it has closed its connection."""
        count = self._mesh.peers[rank].recv_into(scratch)
        if not count:
            self._leaving[rank].clear()
            with self._changed:
                self._left.add(rank)
            return False
        self._moved += count
        data = self._coming[rank]
        data += scratch[:count]
        missing = 1
        while len(data) >= _HEADER.size:
            length, hop = divmod(_HEADER.unpack_from(data)[0], 2)
            end = _HEADER.size + length
            if end > len(data):
                missing = end - len(data)
                break
            (self._results if hop else self._parts)[rank].append(bytes(data[_HEADER.size : end]))
            del data[:end]
        self._mesh.expect(rank, missing)
        return True

    def abort(self) -> None:
        """Make all waits fail, also on the other ranks; any thread may call this."""
        self._mesh.abort()

    def close(self) -> None:
        """End the thread once its results have left, and close the connections."""
        atexit.unregister(self.close)
        self._is_closing = True
        self._ring()
        self._thread.join(_CLOSE_TIMEOUT)
        if self._thread.is_alive():
            self.abort()
            self._thread.join(_CLOSE_TIMEOUT)
        self._mesh.close()
        self._bell.close()
        self._ringer.close()


class GroupHops:
    """Makes all calls together over a node's process group, where its ranks have no connections of their own."""

    is_early = False

    def __init__(self, node: Any) -> None:
        self._node = node
        self._begun: list[tuple[Sequence[bytes], Combine]] = []
        self._results: deque[list[bytes]] = deque()

    def send(self, parts: Sequence[bytes], combine: Combine) -> None:
        """Keep a call for the next wait."""
        self._begun.append((parts, combine))

    def wait_for_first_hops(self, calls: int) -> None:
        """Make both hops of all calls."""
        begun, self._begun = self._begun, []
        if begun:
            received = self._swap([parts for parts, _ in begun])
            results = [combine(parts) for (_, combine), parts in zip(begun, received, strict=True)]
            self._results += self._swap([[each] * self._node.size for each in results])

    def _swap(self, calls: Sequence[Sequence[bytes]]) -> list[list[bytes]]:
        """Send each rank its message of each call, and return those for this one."""
        by_rank = list(zip(*calls, strict=True))
        own = [(torch.tensor([len(each) for each in messages], device="cpu"),) for messages in by_rank]
        lengths = [each.tolist() for (each,) in self._node.all_to_all(own, own).wait()]
        # One more byte, since `frombuffer` takes no empty one.
        joined = [(torch.frombuffer(bytearray().join([*each, b"\0"]), dtype=torch.uint8),) for each in by_rank]
        like = [(torch.empty(sum(each) + 1, dtype=torch.uint8, device="cpu"),) for each in lengths]
        received = []
        for (data,), sizes in zip(self._node.all_to_all(joined, like).wait(), lengths, strict=True):
            received.append([data.numpy()[start:end].tobytes() for start, end in pairwise([0, *accumulate(sizes)])])
        return [list(each) for each in zip(*received, strict=True)]

    def receive(self) -> list[bytes]:
        """See `Hops`."""
        return self._results.popleft()

    def close(self) -> None:
        """Do nothing."""

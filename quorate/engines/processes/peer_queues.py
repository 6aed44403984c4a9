"""Queues of messages between every two ranks, for ranks that don't wait for each other.

A sender never blocks, and a receiver can ask whether a message has arrived. Threads move the bytes meanwhile.
"""

from __future__ import annotations

import atexit
import socket
import struct
import threading
from collections import defaultdict, deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from queue import SimpleQueue

from quorate.engines.processes.socket_mesh import SocketMesh

_HEADER = struct.Struct("<QQ")  # the series of a message, and its length
_CLOSE_TIMEOUT = 10.0  # seconds


class PeerQueues:
    """One rank's queues.

    Args:
        mesh: Its connections, which are yet to be made.
        timeout: The seconds for which `receive` waits.
    """

    def __init__(self, mesh: SocketMesh, size: int, timeout: float) -> None:
        self._mesh = mesh
        self._timeout = timeout
        self._series = 0
        self._outgoing = [SimpleQueue[bytes | None]() for _ in range(size)]
        self._incoming: defaultdict[tuple[int, int], deque[bytearray]] = defaultdict(deque)  # by series and rank
        self._errors: dict[int, str] = {}
        self._changed = threading.Condition()
        self._threads: list[threading.Thread] = []
        self._start(self._connect)
        atexit.register(self.close)

    def begin_series(self) -> None:
        """Drop all messages that their senders have sent before the same call; all ranks make it."""
        with self._changed:
            self._series += 1
            for key in [each for each in self._incoming if each[0] < self._series]:
                del self._incoming[key]

    def send(self, rank: int, data: bytes) -> None:
        """Queue a message."""
        self._outgoing[rank].put(_HEADER.pack(self._series, len(data)) + data)

    def has_message(self, rank: int) -> bool:
        """Return whether `receive` would return at once."""
        with self._changed:
            return bool(self._incoming[self._series, rank])

    def receive(self, rank: int) -> bytearray:
        """Wait for a rank's next message; a failure is a `RuntimeError`, as with gloo."""
        with self._changed:
            arrived = self._incoming[self._series, rank]
            self._changed.wait_for(lambda: arrived or rank in self._errors, min(self._timeout, threading.TIMEOUT_MAX))
            if not arrived:
                raise RuntimeError(self._errors.get(rank, f"rank {rank} has sent nothing for {self._timeout:g} s"))
            return arrived.popleft()

    def _start(self, run: Callable[[], None]) -> None:
        thread = threading.Thread(target=run, name="quorate-peer-queues", daemon=True)
        thread.start()
        self._threads.append(thread)

    def _connect(self) -> None:
        try:
            self._mesh.connect()
        except (OSError, RuntimeError) as error:
            for rank in range(len(self._outgoing)):
                self._fail(rank, error)
            return
        for rank, peer in self._mesh.peers.items():
            peer.setblocking(True)
            self._start(partial(self._read, rank, peer))
            self._start(partial(self._write, rank, peer))

    def _write(self, rank: int, peer: socket.socket) -> None:
        with suppress(OSError):  # the reader notices it, too
            while (data := self._outgoing[rank].get()) is not None:
                peer.sendall(data)

    def _read(self, rank: int, peer: socket.socket) -> None:
        try:
            while True:
                series, length = _HEADER.unpack(_read_exactly(peer, _HEADER.size))
                data = _read_exactly(peer, length)
                with self._changed:
                    if series >= self._series:
                        self._incoming[series, rank].append(data)
                        self._changed.notify_all()
        except OSError as error:
            self._fail(rank, error)

    def _fail(self, rank: int, error: Exception) -> None:
        with self._changed:
            self._errors[rank] = str(error)
            self._changed.notify_all()

    def abort(self) -> None:
        """Make all waits fail, also on the other ranks; any thread may call this."""
        self._mesh.abort()

    def close(self) -> None:
        """End the threads; messages that have not arrived are lost."""
        atexit.unregister(self.close)
        for queue in self._outgoing:
            queue.put(None)
        for thread in self._threads:  # the first one may still add connections, and further threads
            self.abort()
            thread.join(_CLOSE_TIMEOUT)
        self._mesh.close()


def _read_exactly(peer: socket.socket, length: int) -> bytearray:
    data = bytearray(length)
    left = memoryview(data)
    while left:
        count = peer.recv_into(left, len(left), socket.MSG_WAITALL)
        if not count:
            raise ConnectionError("a peer has closed its connection")
        left = left[count:]
    return data

"""A gRPC stream that another process holds, so that this one may fork.

A process that is forked while gRPC polls aborts in about one case of six, and a `DataLoader` forks in each epoch. Only
an environment variable prevents that, which gRPC reads when the script or any of its libraries imports it.
"""

from __future__ import annotations

import asyncio
import json
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from queue import SimpleQueue

import grpc

from quorate.network import relay_process
from quorate.network.identity.credentials import ClientIdentity
from quorate.network.relay_process import receive_record, send_record

_START = "import runpy, sys; sys.path.append(sys.argv[1]); runpy.run_path(sys.argv[2], run_name='__main__')"


class RelayedStream:
    """The methods `read` and `write` of gRPC's asyncio call; `read` reports all failures."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._loop = asyncio.get_running_loop()
        self._arrived: asyncio.Queue[bytes | Exception] = asyncio.Queue()
        self._unsent: SimpleQueue[tuple[bytes, asyncio.Event] | None] = SimpleQueue()
        # Python would wait for the threads of `asyncio.to_thread` at its exit.
        self._threads = [threading.Thread(target=each, daemon=True) for each in (self._receive, self._send)]
        for thread in self._threads:
            thread.start()

    async def write(self, message: bytes) -> None:
        """Send a message, and wait until the other process has taken it."""
        is_sent = asyncio.Event()
        self._unsent.put((message, is_sent))
        await is_sent.wait()

    async def read(self) -> bytes:
        """Return the server's next message; raise `AioRpcError` with the stream's status if it has ended."""
        arrival = await self._arrived.get()
        if isinstance(arrival, Exception):
            self._arrived.put_nowait(arrival)
            raise arrival
        return arrival

    def close(self) -> None:
        """End the threads; forked processes may still have the socket, so closing it would not."""
        with suppress(OSError):
            self._connection.shutdown(socket.SHUT_RDWR)
        self._unsent.put(None)
        for thread in self._threads:
            thread.join()

    def _send(self) -> None:
        for message, is_sent in iter(self._unsent.get, None):
            with suppress(OSError):
                send_record(self._connection, message)
            self._loop.call_soon_threadsafe(is_sent.set)

    def _receive(self) -> None:
        try:
            while message := receive_record(self._connection):
                self._loop.call_soon_threadsafe(self._arrived.put_nowait, message)
            code, details = json.loads(receive_record(self._connection))
        except (EOFError, OSError):
            code, details = "UNAVAILABLE", "the process that holds the connection has ended"
        if code == "OK":
            code, details = "UNAVAILABLE", "the server has ended the stream"
        empty = grpc.aio.Metadata()
        self._loop.call_soon_threadsafe(
            self._arrived.put_nowait, grpc.aio.AioRpcError(grpc.StatusCode[code], empty, empty, details)
        )


@contextmanager
def open_relayed_stream(
    identity: ClientIdentity, address: str, options: Sequence[tuple[str, int | str]], method: str
) -> Iterator[RelayedStream]:
    """Call `/SERVICE/METHOD` at HOST:PORT with mutual TLS, as a stream in both directions; needs an event loop."""
    own, other = socket.socketpair()
    own.setblocking(True)  # the script may have set a default timeout
    other.setblocking(True)
    with own:
        with other:
            process = _start_process(other)
        stream = RelayedStream(own)
        try:
            credentials = [each.decode() for each in (identity.ca, identity.key, identity.cert)]
            description = {"address": address, "options": options, "method": method, "credentials": credentials}
            with suppress(OSError):
                send_record(own, json.dumps(description).encode())
            yield stream
        finally:
            process.kill()
            process.wait()
            stream.close()


def _start_process(connection: socket.socket) -> subprocess.Popen[bytes]:
    environment = {"GRPC_VERBOSITY": "NONE", **os.environ}
    folder = str(Path(grpc.__file__).parents[1])  # a launcher may have added it to the path
    command = [sys.executable, "-P", "-c", _START, folder, relay_process.__file__]
    return subprocess.Popen(command, env=environment, stdin=connection.fileno())

"""The peers of `large_rounds.py`: bytes go to two processes and back, over the TLS sockets of Python's library."""

from __future__ import annotations

import hashlib
import os
import socket
import ssl
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benchmarks.support.paths import python_command

_PIECE = 1 << 20


def _receive(stream: ssl.SSLSocket, content: bytearray) -> None:
    view, received = memoryview(content), 0
    while received < len(view):
        count = stream.recv_into(view[received : received + _PIECE])
        if not count:
            raise ConnectionError("the other side has closed the connection")
        received += count


def _write_durably(path: Path, content: bytearray) -> None:
    with path.open("wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())


def run_client(folder: Path, port: int, count: int, rounds: int, checked: int) -> None:
    """Receive so many bytes, and send them back."""
    context, content = ssl.create_default_context(cafile=str(folder / "ca")), bytearray(count)
    with context.wrap_socket(socket.create_connection(("127.0.0.1", port)), server_hostname="127.0.0.1") as stream:
        for _ in range(rounds):
            _receive(stream, content)
            for _ in range(2 * checked):  # of the model, and of the reply
                hashlib.sha256(content)
            stream.sendall(content)


def time_bare_rounds(count: int, rounds: int, checked: bool = False) -> list[float]:
    """Return the seconds of each round but the first.

    Args:
        count: Number of bytes that each client receives and sends.
        checked: Whether both sides hash what they send and receive, and the server writes replies and model durably.
    """
    from benchmarks.federations.federation import identities
    from quorate.network.identity.credentials import ServerIdentity

    model, replies = bytearray(b"\x01") * count, [bytearray(count) for _ in range(2)]
    with tempfile.TemporaryDirectory() as name, ThreadPoolExecutor(2) as pool:
        folder = Path(name)
        identities(folder, 2)
        identity = ServerIdentity.load(folder / "identities")
        for part in ("key", "cert", "ca"):
            (folder / part).write_bytes(getattr(identity, part))
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(folder / "cert", folder / "key")
        with socket.create_server(("127.0.0.1", 0)) as listener:
            words = name, listener.getsockname()[1], count, rounds, int(checked)
            clients = [subprocess.Popen([*python_command(__file__), *map(str, words)]) for _ in replies]
            streams = [context.wrap_socket(listener.accept()[0], server_side=True) for _ in clients]

        def exchange(number: int) -> None:
            streams[number].sendall(model)
            _receive(streams[number], replies[number])
            if checked:
                hashlib.sha256(replies[number])
                _write_durably(folder / f"reply-{number}", replies[number])

        seconds = []
        for _ in range(rounds):
            began = time.perf_counter()
            if checked:
                hashlib.sha256(model)
            list(pool.map(exchange, range(2)))
            if checked:
                _write_durably(folder / "model", model)
            seconds.append(time.perf_counter() - began)
        for client, stream in zip(clients, streams, strict=True):
            stream.close()
            client.wait()
    return seconds[1:]


if __name__ == "__main__":
    run_client(Path(sys.argv[1]), *map(int, sys.argv[2:]))

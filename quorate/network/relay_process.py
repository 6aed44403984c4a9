"""The process of a `RelayedStream`: it holds one gRPC stream, and passes its messages through a socket, its input.

It runs as a script, and imports nothing of the package, so it starts quickly and needs little memory. The socket
carries records, each after its length. The first one to this process describes the stream, as JSON, and the others are
messages. Those from it are messages, then an empty record, then the stream's status, as JSON.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import struct
from collections.abc import Iterator
from contextlib import suppress

import grpc

_LENGTH = struct.Struct("!I")


def send_record(connection: socket.socket, data: bytes) -> None:
    """Send a record, and block until the other side has room for it."""
    connection.sendall(_LENGTH.pack(len(data)))
    connection.sendall(data)


def receive_record(connection: socket.socket) -> bytes:
    """Block for the next record; raise `EOFError` if the other side has ended."""
    (length,) = _LENGTH.unpack(_receive_exactly(connection, _LENGTH.size))
    return _receive_exactly(connection, length)


def _receive_exactly(connection: socket.socket, length: int) -> bytes:
    data = b""
    while len(data) < length:
        # One call for all bytes: after each, the thread waits for the interpreter's lock, which the training holds.
        more = connection.recv(length - len(data), socket.MSG_WAITALL)
        if not more:
            raise EOFError
        data += more
    return data


def _iterate_messages(connection: socket.socket) -> Iterator[bytes]:
    """Yield the messages for the server, and end this process with its parent."""
    with suppress(EOFError, OSError):
        while True:
            yield receive_record(connection)
    os._exit(0)


def _relay(connection: socket.socket) -> None:
    stream = json.loads(receive_record(connection))
    credentials = grpc.ssl_channel_credentials(*(each.encode() for each in stream["credentials"]))
    channel = grpc.secure_channel(stream["address"], credentials, [tuple(each) for each in stream["options"]])
    call = channel.stream_stream(stream["method"])(_iterate_messages(connection))
    with suppress(grpc.RpcError):  # the status has the same facts
        for message in call:
            if message:
                send_record(connection, message)
    send_record(connection, b"")
    send_record(connection, json.dumps([call.code().name, call.details() or ""]).encode())


if __name__ == "__main__":
    # A launcher sends these to all processes of a job, and the script may handle them by making its last steps.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)
    with suppress(EOFError, OSError):
        _relay(socket.socket(fileno=0))
    os._exit(0)

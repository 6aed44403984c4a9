"""Finds a process group's sockets in order to abort it, since gloo can't cancel a pending call.

When a socket is shut down here, gloo takes the peer for disconnected: pending calls fail on both sides.
"""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Iterator

_DESCRIPTORS = "/proc/self/fd"  # Linux; on other systems, pending calls end by the timeout of the process group


def connected_sockets() -> dict[str, int]:
    """Return this process's connected sockets: the kernel's name of each, and its file descriptor."""
    sockets = {}
    for descriptor in os.listdir(_DESCRIPTORS) if os.path.isdir(_DESCRIPTORS) else []:
        with contextlib.suppress(OSError):
            name = os.readlink(f"{_DESCRIPTORS}/{descriptor}")
            if name.startswith("socket:"):
                with duplicate(int(descriptor)) as connection:
                    connection.getpeername()
                sockets[name] = int(descriptor)
    return sockets


class GroupSockets:
    """The sockets that were connected while a process group was initialised.

    Args:
        before: the result of `connected_sockets()` before the initialisation.
        ports: ports of other services to ignore, to which this process may have reconnected meanwhile.
    """

    def __init__(self, before: dict[str, int], ports: set[int]) -> None:
        """Record this process's connected sockets that are not in `before` and whose peer port is not in `ports`."""
        self._held: dict[str, int] = {}
        for name, descriptor in connected_sockets().items():
            with contextlib.suppress(OSError), duplicate(descriptor) as connection:
                port = peer_port(connection)
                if name not in before and port is not None and port not in ports:
                    self._held[name] = descriptor

    def shut_down(self) -> None:
        """Shut down the group's sockets that are still open; may be called from any thread, and repeatedly."""
        for name, descriptor in self._held.items():
            with contextlib.suppress(OSError):
                if os.readlink(f"{_DESCRIPTORS}/{descriptor}") == name:
                    with duplicate(descriptor) as connection:
                        connection.shutdown(socket.SHUT_RDWR)


@contextlib.contextmanager
def duplicate(descriptor: int) -> Iterator[socket.socket]:
    """Yield a socket object for a socket's descriptor, which stays open."""
    copy = os.dup(descriptor)
    try:
        connection = socket.socket(fileno=copy)
    except OSError:
        os.close(copy)
        raise
    with connection:
        yield connection


def peer_port(connection: socket.socket) -> int | None:
    """Return the port of the peer; None for a socket without ports."""
    address = connection.getpeername()
    return int(address[1]) if isinstance(address, tuple) else None

"""A TCP connection that can be cut and restored: it forwards a port of this machine to another one of it."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress


class BreakableLink:
    """Forwards connections to the port `target` on 127.0.0.1 while it is up, and closes them while it is not."""

    def __init__(self) -> None:
        self.target: int | None = None
        self._up, self._lock = True, threading.Lock()
        self._open: set[socket.socket] = set()
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    def cut(self) -> None:
        """Break all connections, and accept no new ones."""
        with self._lock:
            self._up = False
            for each in self._open:
                with suppress(OSError):
                    each.shutdown(socket.SHUT_RDWR)

    def restore(self) -> None:
        """Forward new connections again."""
        self._up = True

    def close(self) -> None:
        """End for good."""
        self.cut()
        self._listener.close()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                near, _ = self._listener.accept()
                with self._lock:
                    if not self._up or self.target is None:
                        near.close()
                        continue
                    far = socket.create_connection(("127.0.0.1", self.target))
                    self._open |= {near, far}
                for each in (near, far):
                    each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                for ends in ((near, far), (far, near)):
                    threading.Thread(target=self._copy, args=ends, daemon=True).start()

    def _copy(self, source: socket.socket, sink: socket.socket) -> None:
        with suppress(OSError):
            while piece := source.recv(1 << 16):
                sink.sendall(piece)
        with self._lock:
            self._open -= {source}
        for each in (source, sink):
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
        source.close()


@contextmanager
def breakable_link() -> Iterator[BreakableLink]:
    """Listen at a new port while the context lasts."""
    link = BreakableLink()
    try:
        yield link
    finally:
        link.close()

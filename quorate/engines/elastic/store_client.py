"""Client of the coordinator's key-value store: its calls end even if the coordinator is suspended or disconnected."""

from __future__ import annotations

import contextlib
import datetime
import socket
import struct
import threading
from collections.abc import Callable

from torch.distributed import TCPStore  # type: ignore[attr-defined]
from torch.distributed.distributed_c10d import PrefixStore, Store

from quorate.core.errors import QuorateError, RunError
from quorate.engines.processes.sockets import connected_sockets, duplicate, peer_port

REPLY_TIMEOUT = 1.0  # seconds for a reply of the lighthouse or the store
_DNS_RETRY = 5.0  # seconds after which the system's resolver repeats a lost query


class Unreachable(RunError):
    """The coordinator does not reply.

    Args:
        refused: whether its address refuses connections, so that it has ended; else it may only be disconnected.
    """

    def __init__(self, address: str, refused: bool) -> None:
        """Build the error for a coordinator that has ended (`refused`) or that can't be reached."""
        what = "has ended" if refused else "can't be reached"
        super().__init__(
            f"the coordinator of the elastic run at {address} {what}",
            "`quorate resume RUN` continues from the last checkpoint",
        )
        self.refused = refused


def connect(address: str) -> Store:
    """Connect to a coordinator's store. A call without a reply raises RuntimeError after a few seconds.

    Raises:
        QuorateError: if the address is invalid.
        Unreachable: if there is no coordinator at the address.
    """
    host, _, port = address.rpartition(":")
    if not host or not port.isdecimal() or not 0 < int(port) < 1 << 16:
        raise QuorateError(
            f"`{address}` is not the address of an elastic run", "HOST:PORT, as `quorate run --elastic` prints it"
        )
    try:
        with socket.create_connection((host, int(port)), timeout=REPLY_TIMEOUT):
            pass
        # `TCPStore` asks DNS for the name of each address that it connects to, even for that of the loopback.
        store = with_timeout(
            3 * REPLY_TIMEOUT + _DNS_RETRY,
            lambda: TCPStore(host, int(port), is_master=False, timeout=duration(3 * REPLY_TIMEOUT)),
        )
    except ConnectionRefusedError as error:
        raise Unreachable(address, refused=True) from error
    except (OSError, RuntimeError) as error:
        raise Unreachable(address, refused=False) from error
    _limit_receives(int(port), 4 * REPLY_TIMEOUT)
    return PrefixStore("quorate", store)


def duration(seconds: float) -> datetime.timedelta:
    """Convert seconds to the `timedelta` that torch and torchft expect."""
    return datetime.timedelta(seconds=seconds)


def with_timeout[T](seconds: float, function: Callable[[], T]) -> T:
    """Call a function that may hang in a daemon thread, and wait at most `seconds` for its result.

    Raises:
        TimeoutError: if it has not returned in time.
    """
    results: list[T | Exception] = []

    def call() -> None:
        """Call the function, and append its result, or its `OSError` or `RuntimeError`, to `results`."""
        try:
            results.append(function())
        except (OSError, RuntimeError) as error:
            results.append(error)

    thread = threading.Thread(target=call, name="quorate-connecting", daemon=True)
    thread.start()
    thread.join(seconds)
    if not results:
        raise TimeoutError(f"no reply within {seconds} s")
    if isinstance(results[0], Exception):
        raise results[0]
    return results[0]


def _limit_receives(port: int, seconds: float) -> None:
    """Set a receive timeout on this process's connections to a port, as the store's own timeout covers few calls."""
    limit = struct.pack("ll", int(seconds), int(seconds % 1 * 1e6))
    for descriptor in connected_sockets().values():
        with contextlib.suppress(OSError), duplicate(descriptor) as connection:
            if peer_port(connection) == port:
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, limit)

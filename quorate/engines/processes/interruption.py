"""Handles Ctrl-C while the main thread is blocked in gloo, which runs no Python code until its call ends.

Python's own signal handler would run only then. But a signal also writes to a file descriptor at once
(`signal.set_wakeup_fd`), which a thread here reads.
"""

from __future__ import annotations

import os
import signal
import socket
import threading
from collections.abc import Collection, Iterator
from contextlib import contextmanager

from quorate.core import stop_signals
from quorate.engines.processes.sockets import GroupSockets

_PATIENCE = 1.0  # seconds in which the main thread may end by itself
_CLOSING = 5.0  # further seconds, when its connections are broken off
_INTERRUPTED = 130  # the exit status that shells give to Ctrl-C


@contextmanager
def interruptible(signals: Collection[int] = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)) -> Iterator[None]:
    """Make signals abort blocking gloo calls in this context, or else the process, seconds after any deferral ends.

    Args:
        signals: the signals whose handlers raise an exception.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    reading, writing = socket.socketpair()
    writing.setblocking(False)
    ended = threading.Event()
    before = signal.set_wakeup_fd(writing.fileno(), warn_on_full_buffer=False)
    thread = threading.Thread(target=_watch, args=(reading, signals, ended), name="quorate-interruption", daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        signal.set_wakeup_fd(before)
        writing.close()
        thread.join()
        reading.close()


def _watch(reading: socket.socket, signals: Collection[int], ended: threading.Event) -> None:
    """Watch for signals; if the main thread does not react in time, shut down gloo's sockets, and finally exit."""
    while received := reading.recv(1):
        if received[0] in signals and not _is_deferred(received[0]) and not ended.wait(_PATIENCE):
            GroupSockets({}, set()).shut_down()
            if not ended.wait(_CLOSING):
                os._exit(_INTERRUPTED)


def _is_deferred(number: int) -> bool:
    """Return whether a signal is deferred until the next checkpoint.

    A further signal follows if that takes too long.
    """
    signals = stop_signals.current(any_thread=True)
    if signals is None or not signals.deferred or signals.interrupted:
        return False
    return not signals.note(number)

"""Notices SIGTERM, by which a spot machine learns that it is taken back, and limits the time that is left.

A script's own handler stays, and decides whether its loop ends. Python runs a handler only between two instructions of
the main thread, which a long kernel or a collective call can delay. So a thread learns of the signal from a socket.
"""

from __future__ import annotations

import os
import select
import signal
import socket
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from math import inf
from typing import Any

STATUS = 128 + signal.SIGTERM
# Seconds after the signal.
_STEP_ENDS = 4.0  # from then on, the script is interrupted anywhere outside a step
ROUNDS_END = 10.0  # the worker no longer waits for a round
SENDING_ENDS = 14.0  # or for its upload; the rest is for saving the model
_PROCESS_ENDS = 19.0
_EXPIRES = 120.0  # a script that is still training has chosen to ignore the signal
_RETRY = 0.25


class Preempted(SystemExit):
    """Ends a script with the status that SIGTERM would have given it."""

    def __init__(self) -> None:
        super().__init__(STATUS)


def _ignore_loaders() -> None:
    """Keep PyTorch from raising in the midst of an exchange that the signal has also ended a loader's processes."""
    if getattr(signal.getsignal(signal.SIGCHLD), "__module__", "").startswith("torch."):
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)


class Preemption:
    """Watches for SIGTERM, if the loop runs in the main thread.

    Args:
        interrupt: Called in the main thread, anywhere in the script, if no step has ended soon after the signal.
    """

    def __init__(self, interrupt: Callable[[], None]) -> None:
        self._interrupt = interrupt
        self._time = -inf
        self._is_fatal = False
        self._has_socket = False
        self._lock = threading.Lock()

    @property
    def seconds(self) -> float | None:
        """The time since the signal; None if there was none."""
        self._read_signals()
        seconds = time.monotonic() - self._time
        return seconds if seconds < _EXPIRES else None

    @property
    def is_fatal(self) -> bool:
        """Whether a signal has come that the script does not handle."""
        return self._is_fatal

    def watch(self, stack: ExitStack) -> None:
        """Begin to watch, until `stack` is closed."""
        if threading.current_thread() is not threading.main_thread():
            return
        self._reading, self._writing = socket.socketpair()
        self._reading.setblocking(False)
        self._writing.setblocking(False)
        previous = signal.set_wakeup_fd(self._writing.fileno(), warn_on_full_buffer=False)
        self._has_socket = previous == -1
        if not self._has_socket:  # an event loop needs it
            signal.set_wakeup_fd(previous)
        self._previous: Any = signal.getsignal(signal.SIGTERM)
        if self._previous == signal.SIG_DFL:
            signal.signal(signal.SIGTERM, self._handle)
        elif callable(self._previous):
            signal.signal(signal.SIGTERM, self._pass_on)
        _WATCHING.append(self)
        stack.callback(self._close)
        threading.Thread(target=self._keep_time, name="preemption", daemon=True).start()

    def _close(self) -> None:
        self.restore_signals()
        with suppress(OSError):
            self._writing.shutdown(socket.SHUT_RDWR)
        self._writing.close()

    def restore_signals(self) -> None:
        """Let SIGTERM do what it did before."""
        if self not in _WATCHING or threading.current_thread() is not threading.main_thread():
            return
        if self._has_socket and (other := signal.set_wakeup_fd(-1)) != self._writing.fileno():
            signal.set_wakeup_fd(other)
        _WATCHING.remove(self)
        if self._is_handler() and not self._is_fatal:  # the thread may just be repeating the signal
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        elif signal.getsignal(signal.SIGTERM) == self._pass_on:
            signal.signal(signal.SIGTERM, self._previous)

    def _pass_on(self, *arguments: object) -> None:
        self._note_signal(is_fatal=False)
        _ignore_loaders()
        self._previous(*arguments)

    def _is_handler(self) -> bool:
        return signal.getsignal(signal.SIGTERM) == self._handle

    def _handle(self, *_: object) -> None:
        if self not in _WATCHING and not self._is_fatal:  # a framework has put this handler back
            raise Preempted
        self._note_signal(is_fatal=True)
        _ignore_loaders()
        if self in _WATCHING:
            with suppress(OSError):
                self._writing.send(b"\0")
            if time.monotonic() >= self._time + _STEP_ENDS:
                self._interrupt()

    def _note_signal(self, is_fatal: bool) -> None:
        if time.monotonic() >= self._time + _EXPIRES:
            self._time = time.monotonic()
        self._is_fatal |= is_fatal

    def _read_signals(self) -> None:
        with self._lock, suppress(OSError):
            if self in _WATCHING and signal.SIGTERM in self._reading.recv(4096):
                self._note_signal(self._is_handler())

    def _keep_time(self) -> None:
        with self._reading:
            poll = select.poll()
            poll.register(self._reading, select.POLLIN)
            while self in _WATCHING and not self._is_fatal:
                poll.poll(1000)  # the main thread may read the signal first
                self._read_signals()
            while self._is_fatal:
                time.sleep(_RETRY)
                if time.monotonic() >= self._time + _PROCESS_ENDS:
                    os.write(2, b"the script has not ended in time after SIGTERM, so its process ends now\n")
                    os._exit(STATUS)
                if time.monotonic() >= self._time + _STEP_ENDS and self in _WATCHING and self._is_handler():
                    signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)


_WATCHING: list[Preemption] = []
_FORK = threading.local()


def _hold_signal() -> None:
    """Delay SIGTERM for a new child until it has dropped the socket, or its parent would take it for its own."""
    _FORK.mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])


def _release_signal() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _FORK.mask)


def _reset_child() -> None:
    for each in _WATCHING.copy():
        each.restore_signals()
    _release_signal()


os.register_at_fork(before=_hold_signal, after_in_parent=_release_signal, after_in_child=_reset_child)

"""Handling of Ctrl-C, SIGTERM and SIGHUP during a run, which can defer them until it has written a checkpoint.

A signal often arrives twice: once for the process group, and once from a launcher that forwards it. So further signals
are ignored while a run stops, except a second Ctrl-C.
"""

from __future__ import annotations

import math
import os
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from queue import SimpleQueue
from types import FrameType
from typing import Any, NoReturn

from quorate.core.errors import RunError

VARIABLE = "QUORATE_STOP_SECONDS"
"""The environment variable with the seconds for which a run may continue after a signal, to reach a checkpoint."""
EXIT_STATUSES = (129, 130, 143)
"""The exit statuses of a process that SIGHUP, Ctrl-C or SIGTERM has stopped."""
_SECONDS = 25.0  # Slurm, Kubernetes and torchrun kill a process 30 seconds after SIGTERM
_DUPLICATE = 1.0  # seconds within which another SIGINT is a copy of the first one
_handling: list[StopSignals] = []


class StopSignals:
    """The signals that this process has received during a run; see `handle_signals`.

    Raises:
        RunError: if `QUORATE_STOP_SECONDS` is not a valid number of seconds.
    """

    def __init__(self) -> None:
        """Initialize the record of received signals, and read how many seconds a signal may be deferred."""
        self.seconds = _read_seconds()
        """Seconds for which a signal may be deferred."""
        self.deferred = False
        """Whether a signal is only noted, for a later `interrupt` or `interrupt_soon`."""
        self.requested = False
        """Whether this process was asked to stop."""
        self.interrupted = False
        """Whether the main thread has been interrupted, or is about to be."""
        self.wakeups: SimpleQueue[None] = SimpleQueue()
        """Receives an item for each signal; unlike an event, it can be used in a signal handler."""
        self._before: dict[int, Any] = {}
        self._process = os.getpid()
        self._error: BaseException | None = None
        self._first_ctrl_c: dict[int, float] = {}
        self._sent, self._raised_at = False, math.inf

    def _handle(self, number: int, frame: FrameType | None) -> None:
        """Handle a stop signal: record it, and interrupt the main thread unless it is deferred or a duplicate."""
        if os.getpid() != self._process:  # a forked child has inherited this handler
            signal.signal(number, self._before[number])
            signal.raise_signal(number)
            return
        if self._sent:
            self._sent = False
            if self._raised_at == math.inf:
                self.interrupt()
            return
        try:
            if not callable(self._before[number]):
                raise SystemExit(128 + number)
            self._before[number](number, frame)
        except (KeyboardInterrupt, SystemExit) as error:
            self._error = self._error or error
        else:
            return  # the program's own handler does not end it
        is_first = self._raised_at == math.inf and not self.deferred
        if self.note(number) or is_first or time.monotonic() - self._raised_at > max(self.seconds, _SECONDS):
            self.interrupt()

    def note(self, number: int) -> bool:
        """Record a signal, and return whether it is a second Ctrl-C.

        Several threads may each record the same signal.
        """
        self.requested, now = True, time.monotonic()
        self.wakeups.put(None)
        return number == signal.SIGINT and now - self._first_ctrl_c.setdefault(threading.get_ident(), now) > _DUPLICATE

    def interrupt(self) -> NoReturn:
        """Raise the signal's exception in the main thread: SystemExit, or otherwise KeyboardInterrupt."""
        self.interrupted, self.deferred, self._raised_at = True, False, time.monotonic()
        raise SystemExit(self._error.code) if isinstance(self._error, SystemExit) else KeyboardInterrupt

    def interrupt_soon(self) -> None:
        """From another thread, signal the main thread so that it calls `interrupt`.

        Call this repeatedly: a signal that arrives just before the main thread begins to wait does not wake it.
        """
        if self._raised_at == math.inf:
            self.interrupted = self._sent = True
            signal.pthread_kill(threading.main_thread().ident or 0, next(iter(self._before)))

    @contextmanager
    def _install_handlers(self) -> Iterator[None]:
        """Install the handlers for SIGTERM, SIGINT and SIGHUP within the context, and restore the old ones on exit."""
        numbers = [getattr(signal, name) for name in ("SIGTERM", "SIGINT", "SIGHUP") if hasattr(signal, name)]
        handlers = {number: signal.getsignal(number) for number in numbers}
        self._before = {number: each for number, each in handlers.items() if each not in (signal.SIG_IGN, None)}
        try:
            if self._before:
                _handling.append(self)
            for number in self._before:
                signal.signal(number, self._handle)
            yield
        finally:
            if self in _handling:
                _handling.remove(self)
            for number, each in self._before.items():
                signal.signal(number, each)


@contextmanager
def handle_signals() -> Iterator[None]:
    """Handle the signals that stop a run; outside the main thread, this does nothing.

    A signal raises what its handler raised before, or SystemExit if it had none. Signals that were ignored, as under
    `nohup`, stay so.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    with StopSignals()._install_handlers():
        yield


def current(*, any_thread: bool = False) -> StopSignals | None:
    """Return the active run's `StopSignals`; None if there is none, or outside the main thread unless `any_thread`."""
    allowed = any_thread or threading.current_thread() is threading.main_thread()
    return next(reversed(_handling), None) if allowed else None


def is_requested() -> bool:
    """Return whether this process was asked to stop."""
    signals = current(any_thread=True)
    return signals is not None and signals.requested


@contextmanager
def defer_signals() -> Iterator[None]:
    """Defer stop signals until the end of a short block; only a second Ctrl-C interrupts it."""
    signals = current()
    if signals is None or signals.deferred:
        yield
        return
    signals.deferred = True
    try:
        yield
    finally:
        signals.deferred = False
    if signals.requested and not signals.interrupted:
        signals.interrupt()


def _read_seconds() -> float:
    """Read from `QUORATE_STOP_SECONDS` how long a run may continue after a stop signal."""
    text = os.environ.get(VARIABLE) or str(_SECONDS)
    try:
        seconds = float(text)
    except ValueError:
        seconds = math.nan
    if not 0 <= seconds < math.inf:
        raise RunError(f"{VARIABLE} must be a number of seconds, got `{text}`", f"{VARIABLE}={_SECONDS:g}")
    return seconds

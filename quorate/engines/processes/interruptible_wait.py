"""Waiting for point-to-point messages in a way that can be aborted when the peer has failed.

If a connection breaks, gloo aborts the sends and receives that have not begun. It overlooks a partly transferred
message, which then ends only with the process group's timeout (`Pair::signalException` in
`gloo/transport/tcp/pair.cc`). So a helper thread waits for the message, while the calling thread periodically checks
whether it can still arrive.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from queue import SimpleQueue

SENT_AT_ONCE = 1 << 14
"""The message size in bytes up to which the kernel's buffers accept it at once, so it is never partly sent."""
_FIRST_CHECK, _LATER_CHECKS = 0.05, 1.0  # seconds of waiting until a check; the times between them double


class _Call:
    """A blocking call to run on a helper thread, with its completion lock and any error."""

    def __init__(self, block: Callable[[], object]) -> None:
        """Wrap a blocking function for a helper thread, with a `pending` lock that is held until it has run."""
        self.block, self.error = block, None
        self.pending = threading.Lock()
        self.pending.acquire()

    error: BaseException | None

    def run(self) -> None:
        """Call the blocking function, store any exception, and release `pending` to signal completion."""
        try:
            self.block()
        except BaseException as error:  # it is raised again by the thread that waits
            self.error = error
        self.pending.release()


class _Waiter:
    """A helper thread that runs blocking calls on behalf of other threads."""

    def __init__(self) -> None:
        """Start a daemon thread that runs the blocking calls put into `calls`."""
        self.calls: SimpleQueue[_Call | None] = SimpleQueue()
        self.thread = threading.Thread(target=self._run, name="quorate-waiting", daemon=True)
        self.thread.start()

    def _run(self) -> None:
        """Run the queued blocking calls in order, until None is queued."""
        while (call := self.calls.get()) is not None:
            call.run()
            del call  # and the message's memory


_idle: list[_Waiter] = []
os.register_at_fork(after_in_child=_idle.clear)  # a forked process has none of the threads


def wait(block: Callable[[], object], check: Callable[[], None]) -> None:
    """Run a blocking send or receive on a helper thread, and call `check` periodically until it is complete.

    Args:
        check: raises an error if the message can no longer be transferred; the helper thread is then abandoned.
    """
    waiter, call = _idle.pop() if _idle else _Waiter(), _Call(block)
    waiter.calls.put(call)
    patience = _FIRST_CHECK
    while not call.pending.acquire(timeout=patience):
        check()
        patience = min(2 * patience, _LATER_CHECKS)
    _idle.append(waiter)
    if call.error is not None:
        raise call.error


def end_idle_threads() -> None:
    """Stop the helper threads that are idle."""
    while _idle:
        waiter = _idle.pop()
        waiter.calls.put(None)
        waiter.thread.join()

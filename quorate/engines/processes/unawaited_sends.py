"""Sends whose futures are dropped without being awaited.

gloo reads a message when its receiver is ready. If torch's work and the message's memory are gone by then, it sends
nothing, and the receiver waits for ever. So both are kept until the message is sent, by a thread that waits for it.
"""

from __future__ import annotations

import datetime
import threading
import weakref
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from typing import Any

from quorate.core.errors import QuorateError
from quorate.engines.processes.interruptible_wait import SENT_AT_ONCE, wait

_PATIENCE = datetime.timedelta(days=365)  # a wait that times out would close the connection


class Sending:
    """A message that is being sent.

    Args:
        works: torch's work handles of the sends.
        content: the memory that the sends read, which must stay alive.
        unawaited: keeps the send alive if this object is dropped before `wait` is called.
        check: raises an error if the receiver has failed.
        size: size of the content in bytes.
        timeout: timeout for each work handle; None for the process group's default.
    """

    def __init__(
        self,
        works: Sequence[Any],
        content: Any,
        unawaited: UnawaitedSends,
        check: Callable[[], None],
        size: int,
        timeout: datetime.timedelta | None = None,
    ) -> None:
        """Track a send in progress, and hand it to `unawaited` if this object is dropped without being awaited."""
        self._works, self._unawaited, self._check, self._size = works, unawaited, check, size
        self._timeout = () if timeout is None else (timeout,)
        self._dropped = weakref.finalize(self, unawaited.add, works, content, check)
        self._dropped.atexit = False

    def wait(self) -> None:
        """Block until the message's tensors may be modified again.

        Raises:
            RuntimeError: if the connection breaks, or times out.
            Exception: whatever `check` raises.
        """
        self._dropped.detach()
        if self._size <= SENT_AT_ONCE and self._unawaited.thread is None:  # else it may be behind a larger message
            self._wait()
        else:
            wait(self._wait, self._check)

    def _wait(self) -> None:
        """Block until all of the message's torch works are complete, each within the timeout if there is one."""
        for work in self._works:
            work.wait(*self._timeout)


class UnawaitedSends:
    """Keeps a connection's unawaited sends alive until they are complete."""

    def __init__(self) -> None:
        self._sends: SimpleQueue[tuple[Sequence[Any], Any, Callable[[], None]] | None] = SimpleQueue()
        self.thread: threading.Thread | None = None
        """None until there is such a send."""

    def add(self, works: Sequence[Any], content: Any, check: Callable[[], None]) -> None:
        """Queue a send to be kept alive; this runs during garbage collection, when a lock might already be held."""
        self._sends.put((works, content, check))

    def release(self) -> None:
        """Start the thread that waits for queued sends and frees their memory.

        It is started only if there are queued sends and it is not already running.
        """
        if self.thread is None and not self._sends.empty():
            self.thread = threading.Thread(target=self._run, name="quorate-unawaited-sends", daemon=True)
            self.thread.start()

    def close(self) -> None:
        """Make the thread exit once the queued sends are complete."""
        self.release()
        self._sends.put(None)

    def _run(self) -> None:
        """Wait for each queued send to complete and then free it, until None is queued."""
        while (send := self._sends.get()) is not None:
            _complete(*send)
            del send  # before the next one comes, as the message takes memory


def _complete(works: Sequence[Any], content: Any, check: Callable[[], None]) -> None:
    """Wait for a send, and keep its content until then."""
    with suppress(RuntimeError, QuorateError):  # the connection is closed, which its receiving side reports
        for work in works:
            wait(partial(work.wait, _PATIENCE), check)

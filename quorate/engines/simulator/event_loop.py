"""An event loop on a virtual clock: the event queue, and the futures that coroutines await.

Discrete-event simulation: the clock jumps from one event to the next. Events happen in the order of (virtual time,
order of scheduling), so a run is repeatable to the bit.
"""

from __future__ import annotations

import heapq
import sys
import warnings
from collections import deque
from collections.abc import Callable, Coroutine, Generator, Iterator
from contextlib import contextmanager
from math import inf
from types import CodeType
from typing import Any

from quorate.engines.simulator.network import Network


class Future[T]:
    """The result of a call on a node, which a program awaits.

    Args:
        method: name of the node's method that was called.
        unawaited: the rank's futures that have not been awaited; this future stays in it until it is awaited.
        arguments: the call's arguments, as far as they are needed to complete it.
    """

    __slots__ = ("arguments", "called", "done", "error", "method", "result", "unawaited", "waiter")

    result: T

    def __init__(self, method: str, unawaited: dict[int, Future[Any]], arguments: Any = None) -> None:
        """Record the call site, and register the future in `unawaited` until it is awaited."""
        frame = sys._getframe(2)
        self.called: tuple[CodeType, int] = frame.f_code, frame.f_lasti
        self.method, self.arguments, self.unawaited = method, arguments, unawaited
        self.done = False
        self.error: Exception | None = None
        self.waiter: Any = None
        unawaited[id(self)] = self

    def __await__(self) -> Generator[Future[T], None, T]:
        """Mark the future as awaited, suspend until it is done, and return its result or raise its error."""
        self.unawaited.pop(id(self), None)
        if not self.done:
            yield self
        if self.error is not None:
            raise self.error
        return self.result

    @property
    def place(self) -> str:
        """The file and line of the call."""
        code, instruction = self.called
        line = next(line for start, end, line in code.co_lines() if start <= instruction < end)
        return f"{code.co_filename}:{line}"


class EventLoop:
    """A virtual clock, its event queue, and the tasks that are ready to resume."""

    def __init__(self) -> None:
        self.clock = 0.0
        """Seconds."""
        self.ready: deque[Any] = deque()
        """Tasks whose future is done; each has a method `resume`."""
        self._times: list[float] = []
        self._events: dict[float, list[tuple[Callable[[Any], None], Any]]] = {}

    def at(self, time: float, callback: Callable[[Any], None], argument: Any = None) -> None:
        """Schedule a callback at a virtual time.

        Events at the same time run in the order in which they were scheduled.
        """
        events = self._events.get(time)
        if events is None:
            heapq.heappush(self._times, time)
            self._events[time] = [(callback, argument)]
        else:
            events.append((callback, argument))

    def complete(self, future: Future[Any], result: Any) -> None:
        """Give a future its result, and finish it."""
        future.result = result
        future.done = True
        if future.waiter is not None:
            self.ready.append(future.waiter)

    def finish(self, future: Future[Any]) -> None:
        """Mark a future as done, and make the task that awaits it ready."""
        future.done = True
        if future.waiter is not None:
            self.ready.append(future.waiter)

    def fail(self, future: Future[Any], error: Exception) -> None:
        """Complete a future with an error, which is raised where the future is awaited."""
        future.error = error
        self.complete(future, None)

    def run(self, network: Network) -> None:
        """Run tasks, events and the ends of transfers until there is none left."""
        times, events, ready = self._times, self._events, self.ready
        while True:
            while ready:
                ready.popleft().resume()
            due = times[0] if times else inf
            end = network.next_end(self.clock)
            if end < due:
                self.clock = end
                network.finish(end)
            elif times:
                self.clock = heapq.heappop(times)
                for callback, argument in events.pop(due):
                    callback(argument)
            else:
                return


def suspended_at(coroutine: Coroutine[Any, Any, Any]) -> str:
    """Return the file and line at which a coroutine, or the innermost one that it awaits, is suspended."""
    inner: Any = coroutine
    while getattr(inner, "cr_await", None) is not None and hasattr(inner.cr_await, "cr_frame"):
        inner = inner.cr_await
    frame = inner.cr_frame
    return "its end" if frame is None else f"{frame.f_code.co_filename}:{frame.f_lineno}"


@contextmanager
def collect_unawaited_warnings() -> Iterator[list[str]]:
    """Collect Python's "coroutine was never awaited" warnings within this context, with their source locations."""
    found: list[str] = []
    depth = sys.get_coroutine_origin_tracking_depth()
    track_origins(True)
    try:
        with warnings.catch_warnings():
            warnings.filterwarnings("always", message="coroutine .* was never awaited", category=RuntimeWarning)
            show_others = warnings.showwarning

            def show(message: Warning | str, category: type[Warning], *rest: Any, **more: Any) -> None:
                """Collect a "was never awaited" warning, and pass any other warning to the original handler."""
                text = str(message)
                if "was never awaited" in text:
                    found.append(" ".join(text.split()))
                else:
                    show_others(message, category, *rest, **more)

            warnings.showwarning = show
            yield found
    finally:
        sys.set_coroutine_origin_tracking_depth(depth)


def track_origins(wanted: bool) -> None:
    """Turn Python's tracking of where coroutines are created on or off; it costs about a tenth of the run time.

    It records two frames: the program's, and that of a function in between, such as `Exchange.__call__`.
    """
    sys.set_coroutine_origin_tracking_depth(2 if wanted else 0)

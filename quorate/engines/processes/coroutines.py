"""Futures of a real worker, and the coroutines that await them: awaiting a future blocks the thread.

A worker runs its first coroutine in the main thread, and each background coroutine in a thread of its own. They are
scheduled cooperatively, as those of the simulator are: only the one that holds a lock runs, and it releases the lock
only while it waits or computes. So the worker's state never changes between two awaits.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Coroutine, Generator, Iterator, Sequence
from contextlib import contextmanager
from typing import Any


class Work[T]:
    """The future of a call that is in progress.

    Args:
        finish: returns the result.
        block: waits until the result is available.
    """

    def __init__(self, finish: Callable[[], T], block: Callable[[], None] | None = None) -> None:
        """Create a future from `block`, which waits for the call, and `finish`, which returns its result."""
        self._finish: Callable[[], T] | None = finish
        self._block = block
        self._result: T

    def __await__(self) -> Generator[Work[T], None, T]:
        """Yield to the coroutine's driver if the call is unfinished, then block until its result is available."""
        if self._finish is not None:
            yield self
        return self.wait()

    def wait(self) -> T:
        """Block until the call is complete; return its result."""
        if self._finish is not None:
            finish, self._finish = self._finish, None
            if self._block is not None:
                self._block()
            self._result = finish()
        return self._result


def completed_work[T](result: T) -> Work[T]:
    """Return a `Work` that is already complete with this result."""
    work = Work(lambda: result)
    work.wait()
    return work


class OrderedCompletion:
    """Completes calls in the order in which they were started, whichever is awaited first."""

    def __init__(self) -> None:
        self._pending: deque[Callable[[], None]] = deque()
        self._started = self._completed = 0
        self._error: Exception | None = None

    def add(self, complete: Callable[[], None]) -> int:
        """Register a call through the function that completes it; return the call's number for `wait`."""
        self._pending.append(complete)
        self._started += 1
        return self._started

    def wait(self, number: int) -> None:
        """Complete a call and all before it. After a failure, all later calls raise the same error."""
        while self._completed < number:
            if self._error is not None:
                raise self._error
            try:
                self._pending[0]()
            except Exception as error:
                self._error = error
                raise
            self._pending.popleft()
            self._completed += 1


def drive[T](coroutine: Coroutine[Any, Any, T], awaited: Work[Any] | None = None) -> T:
    """Run a coroutine to completion, blocking at every await; an error of a future is raised in the coroutine.

    Args:
        awaited: the future at which the coroutine is suspended, if it has been started.
    """
    try:
        if awaited is None:
            awaited = coroutine.send(None)
        while True:
            try:
                awaited.wait()
            except BaseException as error:
                awaited = coroutine.throw(error)
            else:
                awaited = coroutine.send(None)
    except StopIteration as stop:
        return stop.value  # type: ignore[no-any-return]


class StartedCoroutine[T]:
    """A coroutine that has run to its first await, and is resumed by one await at a time."""

    result: T

    def __init__(self, coroutine: Coroutine[Any, Any, T]) -> None:
        """Run the coroutine up to its first await."""
        self._coroutine, self.ended = coroutine, False
        self._awaited: Work[Any]
        self._run(lambda: coroutine.send(None))

    def resume(self) -> None:
        """Block until the awaited future is complete, and run to the next await or the end."""
        try:
            self._awaited.wait()
        except BaseException as error:
            raised = error  # Python forgets `error` at the end of this block
            self._run(lambda: self._coroutine.throw(raised))
        else:
            self._run(lambda: self._coroutine.send(None))

    def _run(self, resume: Callable[[], Work[Any]]) -> None:
        """Advance the coroutine with `resume`, and store the next awaited future or the final result."""
        try:
            self._awaited = resume()
        except StopIteration as stop:
            self.ended, self.result = True, stop.value


def interleave[T](started: Sequence[StartedCoroutine[T]]) -> list[T]:
    """Run coroutines to completion in round-robin order, one await each, so that their communication overlaps.

    The order is deterministic: ranks that start equal coroutines in one order issue their collectives in one order.
    """
    while unfinished := [each for each in started if not each.ended]:
        for each in unfinished:
            each.resume()
    return [each.result for each in started]


class _Deferred(threading.local):
    """The computations of one thread that have not started yet."""

    def __init__(self) -> None:
        """Create this thread's empty queue of computations that have not started yet."""
        self.queue: deque[Work[Any]] = deque()


class CoroutineThreads:
    """The coroutines of one worker, each in its thread, of which one runs at a time."""

    def __init__(self) -> None:
        self._lock: threading.Lock | None = None  # none until there is a second coroutine
        self._deferred = _Deferred()
        self.error: BaseException | None = None
        """The error of a background coroutine that has failed."""

    @property
    def has_background(self) -> bool:
        """Whether there has been a background coroutine."""
        return self._lock is not None

    @contextmanager
    def release_lock(self) -> Iterator[None]:
        """Release the scheduling lock within this context, so that other coroutines can run."""
        lock = self._lock
        if lock is None:
            yield
            return
        lock.release()
        try:
            yield
        finally:
            lock.acquire()

    def defer[T](self, run: Callable[[], T]) -> Work[T]:
        """Queue a computation to run later, in order.

        It runs when its result is awaited, or before this coroutine waits for anything.
        """
        queue = self._deferred.queue

        def run_in_order() -> T:
            """Run the computations that were deferred earlier, and then this one."""
            while queue[0] is not work:
                queue[0].wait()
            queue.popleft()
            with self.release_lock():
                return run()

        work: Work[T] = Work(run_in_order)
        queue.append(work)
        return work

    def run_deferred(self) -> None:
        """Run this coroutine's deferred computations, because it is about to wait."""
        queue = self._deferred.queue
        while queue:
            queue[0].wait()

    def spawn[T](self, coroutine: Coroutine[Any, Any, T]) -> Work[T]:
        """Run a coroutine to its first await now; it is resumed when its result is awaited."""
        try:
            awaited = coroutine.send(None)
        except StopIteration as stop:
            return completed_work(stop.value)

        def resume() -> T:
            """Run the deferred computations, then drive the spawned coroutine to its end and return its result."""
            self.run_deferred()
            return drive(coroutine, awaited)

        return Work(resume)

    def start[T](self, coroutine: Coroutine[Any, Any, T]) -> Work[T]:
        """Start a coroutine in the background."""
        if self._lock is None:
            self._lock = threading.Lock()
            self._lock.acquire()
        lock, results, errors = self._lock, [], []

        def run() -> None:
            """Drive the background coroutine under the worker's lock, and store its result or exception."""
            with lock:
                try:
                    results.append(drive(coroutine))
                except BaseException as error:
                    errors.append(error)
                    self.error = error

        thread = threading.Thread(target=run, name="quorate-background", daemon=True)
        thread.start()

        def block() -> None:
            """Run the deferred computations, then join the background thread with the worker's lock released."""
            self.run_deferred()
            with self.release_lock():
                thread.join()

        def finish() -> T:
            """Return the background coroutine's result, or raise its exception."""
            if errors:
                raise errors[0]
            return results[0]

        return Work(finish, block)

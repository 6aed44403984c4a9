"""Dynamic batching: requests that arrive within a short time are computed together.

The queue is bounded: a request that finds it full is refused at once, instead of waiting for ever longer.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import NamedTuple

from quorate.core.errors import QuorateError, RunError
from quorate.network.background import start_thread


class Busy(RunError):
    """A request is refused because too many others are waiting."""


class BatchSettings(NamedTuple):
    """Settings for how requests are combined into batches.

    Args:
        samples: maximum samples in a batch; a larger request is a batch of its own. With 1, each request is computed
            alone.
        wait: seconds that a request may wait for others.
        queue: requests that may wait, at most.
        workers: batches that are computed at the same time.
    """

    samples: int = 32
    wait: float = 0.002
    queue: int = 256
    workers: int = 1


class _Waiting[T, R](NamedTuple):
    item: T
    size: int
    since: float
    future: Future[R]


class Batcher[T, R]:
    """Threads that compute requests in batches.

    Args:
        compute: returns a result for each of several items.
    """

    def __init__(self, compute: Callable[[Sequence[T]], Sequence[R]], settings: BatchSettings) -> None:
        """Start the worker threads that collect queued requests into batches and call `compute`."""
        self._compute, self._settings = compute, settings
        self._queue = deque[_Waiting[T, R]]()
        self._changed, self._collecting, self._closed = threading.Condition(), threading.Lock(), False
        self._threads = [start_thread(self._run_worker, f"batch worker {number}") for number in range(settings.workers)]

    def waiting(self) -> int:
        """Return the number of queued requests."""
        return len(self._queue)

    def submit(self, item: T, size: int = 1) -> Future[R]:
        """Queue a request, and return a future for its result.

        Args:
            size: number of samples in the request.

        Raises:
            Busy: if the queue is full.
            RunError: after `close`.
        """
        future = Future[R]()
        with self._changed:
            if self._closed:
                raise RunError("the server is stopping")
            if len(self._queue) >= self._settings.queue:
                raise Busy(f"{len(self._queue)} requests are waiting already", "try again in a moment")
            self._queue.append(_Waiting(item, size, time.monotonic(), future))
            self._changed.notify_all()
        return future

    def close(self) -> None:
        """Compute the queued requests, and stop the threads."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()
        for thread in self._threads:
            thread.join()

    def _run_worker(self) -> None:
        """Compute batches from the queue, skipping cancelled requests, until the batcher is closed."""
        while batch := self._next_batch():
            live = [each for each in batch if each.future.set_running_or_notify_cancel()]
            if live:
                self._compute_batch(live)

    def _next_batch(self) -> list[_Waiting[T, R]]:
        """Wait until a batch is full or its oldest request is due, and return it; [] once closed and empty."""
        with self._collecting, self._changed:
            while not self._queue and not self._closed:
                self._changed.wait()
            if not self._queue:
                return []
            until = self._queue[0].since + self._settings.wait
            while not self._closed and self._queued_samples() < self._settings.samples:
                left = until - time.monotonic()
                if left <= 0:
                    break
                self._changed.wait(left)
            batch = [self._queue.popleft()]
            total = batch[0].size
            while self._queue and total + self._queue[0].size <= self._settings.samples:
                batch.append(self._queue.popleft())
                total += batch[-1].size
            return batch

    def _queued_samples(self) -> int:
        return sum(each.size for each in self._queue)

    def _compute_batch(self, batch: Sequence[_Waiting[T, R]]) -> None:
        """Compute a batch and set its futures.

        If the batch fails, each request is retried alone, so that only the faulty one fails.
        """
        try:
            results = self._compute([each.item for each in batch])
        except Exception as error:
            if len(batch) > 1:
                for each in batch:
                    self._compute_batch([each])
                return
            problem = error if isinstance(error, QuorateError) else RunError(f"{type(error).__name__}: {error}")
            batch[0].future.set_exception(problem)
            return
        for each, result in zip(batch, results, strict=True):
            each.future.set_result(result)

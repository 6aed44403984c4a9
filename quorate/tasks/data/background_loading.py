"""Batches that background processes read before they are needed."""

from __future__ import annotations

import os
import signal
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch import multiprocessing as processes

from quorate.core import stop_signals
from quorate.core.errors import DataError
from quorate.core.parent_process import end_with_parent
from quorate.core.registry import OwnFiles

Read = Callable[[Tensor, int, tuple[str | int, ...]], Any]
"""(positions of the samples, seed, names of the batch's stream) -> batch."""

_read: Read | None = None  # in a background process


class BackgroundLoader:
    """Reads batches ahead.

    Args:
        read: reads a batch; it is copied to the processes once.
        workers: number of processes.

    Raises:
        Exception: of any type, if `read` can't be pickled.
    """

    def __init__(self, read: Read, workers: int) -> None:
        self._pending: dict[tuple[Any, ...], Future[Any]] = {}
        # Not by fork: the process may have threads, of gloo for instance, which hold locks.
        self._pool = ProcessPoolExecutor(workers, processes.get_context("spawn"), _begin, (OwnFiles(), read))
        self._pool.submit(os.getpid)  # starts the processes
        weakref.finalize(self, self._pool.shutdown, wait=False, cancel_futures=True)

    def expect(self, indices: Tensor, seed: int, stream: tuple[str | int, ...]) -> None:
        """Start to read a batch, unless that was done before."""
        key = (seed, stream, tuple(indices.tolist()))
        if key not in self._pending:
            with _reported():
                self._pending[key] = self._pool.submit(_read_here, indices.clone(), seed, stream)

    def take(self, indices: Tensor, seed: int, stream: tuple[str | int, ...]) -> tuple[bool, Any]:
        """Return whether a batch was expected, and the batch."""
        pending = self._pending.pop((seed, stream, tuple(indices.tolist())), None)
        with _reported():
            return (False, None) if pending is None else (True, pending.result())
        return False, None


@contextmanager
def _reported() -> Iterator[None]:
    """Raise a DataError if a background process has ended, unless the run is being stopped."""
    try:
        yield
    except BrokenProcessPool as error:
        if stop_signals.is_requested():  # SIGTERM to all processes: this one reads the batches until its checkpoint
            return
        raise DataError(
            "a background process that reads the training data has ended",
            "was it short of memory? With `num_workers=0` in the DataLoader, there is none",
        ) from error


def _begin(_: OwnFiles, read: Read) -> None:
    global _read
    _read = read
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # it goes to the whole process group; the training ends this process
    end_with_parent()
    torch.set_num_threads(1)


def _read_here(indices: Tensor, seed: int, stream: tuple[str | int, ...]) -> Any:
    assert _read is not None
    return _read(indices, seed, stream)

"""Prefetches batches in background processes."""

from __future__ import annotations

import ast
import os
import signal
import sys
import threading
import traceback
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from contextlib import contextmanager
from multiprocessing.context import SpawnContext, SpawnProcess
from pathlib import Path
from types import ModuleType
from typing import Any

import torch
from torch import Tensor

from quorate.core import stop_signals
from quorate.core.errors import DataError
from quorate.core.parent_process import end_with_parent
from quorate.core.registry import OwnFiles

Read = Callable[[Tensor, int, tuple[str | int, ...]], Any]
"""(positions of the samples, seed, names of the batch's stream) -> batch."""

_read: Read | None = None  # in a background process


class BackgroundLoader:
    """Prefetches batches in a pool of background processes.

    Args:
        read: function that reads a batch; it is copied to the processes once.
        workers: number of processes.

    Raises:
        Exception: if `read` can't be pickled; the exception may be of any type.
    """

    def __init__(self, read: Read, workers: int) -> None:
        """Start the worker pool; its processes import the main module only if the data set needs that module."""
        self._pending: dict[tuple[Any, ...], Future[Any]] = {}
        try:
            self._pool = _start_pool(read, workers, _ContextWithoutMain())
        except Exception as error:
            if "__main__" not in str(error):
                raise
            if not _is_main_guarded():
                raise DataError(
                    "background processes would re-run the script that defines the data set; put the training below `if"
                    ' __name__ == "__main__":`, or move the data set into a module'
                ) from error
            self._pool = _start_pool(read, workers, SpawnContext())
        weakref.finalize(self, self._pool.shutdown, wait=False, cancel_futures=True)

    def expect(self, indices: Tensor, seed: int, stream: tuple[str | int, ...]) -> None:
        """Start reading a batch in the background, unless it is already pending."""
        key = (seed, stream, tuple(indices.tolist()))
        if key not in self._pending:
            with _report_broken_pool():
                self._pending[key] = self._pool.submit(_read_in_worker, indices.clone(), seed, stream)

    def take(self, indices: Tensor, seed: int, stream: tuple[str | int, ...]) -> tuple[bool, Any]:
        """Return (True, batch) for a batch prefetched with `expect`, waiting if needed; else (False, None)."""
        pending = self._pending.pop((seed, stream, tuple(indices.tolist())), None)
        with _report_broken_pool():
            return (False, None) if pending is None else (True, pending.result())
        return False, None


class _ProcessWithoutMain(SpawnProcess):
    """A process that does not import the program's main module, which would run a script again."""

    def start(self) -> None:
        """Start the process while `__main__` is temporarily replaced by an empty module."""
        main, sys.modules["__main__"] = sys.modules["__main__"], ModuleType("__main__")
        try:
            super().start()
        finally:
            sys.modules["__main__"] = main


class _ContextWithoutMain(SpawnContext):
    Process = _ProcessWithoutMain


def _start_pool(read: Read, workers: int, context: SpawnContext) -> ProcessPoolExecutor:
    """Create a pool of processes that load batches with `read`, and start its first process at once."""
    # Not by fork: the process may have threads, of gloo for instance, which hold locks.
    pool = ProcessPoolExecutor(workers, context, _init_worker, (OwnFiles(), read))
    try:
        pool.submit(os.getpid)  # starts the first process
    except Exception:
        pool.shutdown(wait=False, cancel_futures=True)
        raise
    return pool


def _is_main_guarded() -> bool:
    """Return whether the main script is currently executing inside its `if __name__ == "__main__":` block."""
    main, frame = vars(sys.modules["__main__"]), sys._current_frames().get(threading.main_thread().ident or 0)
    lines = [line for each, line in traceback.walk_stack(frame) if each.f_globals is main]
    try:
        body = ast.parse(Path(main["__file__"]).read_bytes()).body
    except (KeyError, OSError, SyntaxError, ValueError):  # a notebook, or the prompt
        return False
    guards = [each for each in body if isinstance(each, ast.If) and "__name__" in ast.unparse(each.test)]
    return bool(lines) and any(each.lineno <= lines[-1] <= (each.end_lineno or 0) for each in guards)


@contextmanager
def _report_broken_pool() -> Iterator[None]:
    """Convert the death of a background process into a `DataError`, unless the run is being stopped."""
    try:
        yield
    except BrokenProcessPool as error:
        if stop_signals.is_requested():  # SIGTERM to all processes: this one reads the batches until its checkpoint
            return
        raise DataError(
            "a background process that reads the training data has ended",
            "it may have run out of memory; `num_workers=0` in the DataLoader avoids background processes",
        ) from error


def _init_worker(_: OwnFiles, read: Read) -> None:
    """Initialize a background process: store `read`, ignore Ctrl-C, exit with the parent, and use one thread."""
    global _read
    _read = read
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # it goes to the whole process group; the training ends this process
    end_with_parent()
    torch.set_num_threads(1)


def _read_in_worker(indices: Tensor, seed: int, stream: tuple[str | int, ...]) -> Any:
    """Read one batch inside a background process."""
    assert _read is not None
    return _read(indices, seed, stream)

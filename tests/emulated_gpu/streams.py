"""The time of emulated GPUs. Values are computed at once, but each operator also takes its turn in a stream's queue.

The clock is the real one, so the host's own code counts with the time that it really takes, emulation included.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from tests.emulated_gpu import memory
from tests.emulated_gpu.host_reads import describe_caller

_DEEPEST = 1024  # launches in a queue, after which the host blocks


@dataclass
class Speeds:
    """Those of a mid-range GPU for training; rates are in bytes a second.

    Args:
        largest: The entries above which an operator is only timed, so that a CPU keeps up; its results are zeros.
    """

    launch: float = 5e-6
    memory: float = 1e12
    bus: float = 12e9
    network: float = float("inf")
    largest: float = float("inf")


SPEEDS = Speeds()


@dataclass
class Work:
    """What this thread has asked of a GPU; each entry says what and where."""

    operators: list[str] = field(default_factory=list)
    """All calls on its tensors, with views and Triton's kernels."""
    launches: list[str] = field(default_factory=list)
    waits: list[str] = field(default_factory=list)
    """Reads, blocking copies to it, and calls of `synchronize`."""


class _ThreadState(threading.local):
    stream: Stream | None = None
    work: Work | None = None


_THREAD = _ThreadState()
_lock = threading.Lock()
_late: deque[tuple[float, Callable[[], object]]] = deque()


@contextmanager
def record_work() -> Iterator[Work]:
    _THREAD.work = Work()
    try:
        yield _THREAD.work
    finally:
        _THREAD.work = None


def is_recording() -> bool:
    return _THREAD.work is not None


def count(kind: str, name: str) -> None:
    if _THREAD.work is not None:
        getattr(_THREAD.work, kind).append(f"{name} at {describe_caller()}")


def deliver_at(end: float, deliver: Callable[[], object]) -> None:
    """Call a function when the host has learned that the GPU is past a time; a read without a wait sees no result."""
    with _lock:
        _late.append((end, deliver))


def _note_reached(end: float) -> None:
    with _lock:
        while _late and _late[0][0] <= end:
            _late.popleft()[1]()


def wait_until(end: float, name: str) -> None:
    count("waits", name)
    if (seconds := end - time.perf_counter()) > 0:
        time.sleep(seconds)
    _note_reached(end)


class Stream:
    """A queue of work, which is done in order."""

    stream_id = device_index = device_type = 0  # FSDP2 passes these to an operator that does nothing for CUDA

    def __init__(self, device: Any = None, *_: Any, **__: Any) -> None:
        self.end = 0.0
        """When all work so far is done."""
        self._ends: deque[float] = deque(maxlen=_DEEPEST)
        memory.get_gpu(device).streams.add(self)

    def launch(self, name: str, seconds: float) -> None:
        if len(self._ends) == _DEEPEST and (ahead := self._ends[0] - time.perf_counter()) > 0:
            time.sleep(ahead)
        self.end = max(self.end, time.perf_counter()) + SPEEDS.launch + seconds
        self._ends.append(self.end)
        count("launches", name)

    def synchronize(self, name: str = "synchronize") -> None:
        wait_until(self.end, name)

    def wait_event(self, event: Event) -> None:
        self.end = max(self.end, event._time)

    def wait_stream(self, stream: Stream) -> None:
        self.end = max(self.end, stream.end)

    def record_event(self, event: Event | None = None) -> Event:
        event = event or Event()
        event.record(self)
        return event

    def is_capturing(self) -> bool:
        return False


class Event:
    """A point in a stream."""

    def __init__(self, *_: Any, **__: Any) -> None:
        self._time = 0.0

    def record(self, stream: Stream | None = None) -> None:
        self._time = max(time.perf_counter(), (stream or get_current()).end)

    def query(self) -> bool:
        is_reached = time.perf_counter() >= self._time
        if is_reached:
            _note_reached(self._time)
        return is_reached

    def synchronize(self) -> None:
        if not self.query():
            wait_until(self._time, "Event.synchronize")

    def wait(self, stream: Stream | None = None) -> None:
        (stream or get_current()).wait_event(self)

    def elapsed_time(self, end: Event) -> float:
        if not end.query():
            raise RuntimeError("Both events must be completed before calculating elapsed time.")
        return 1000 * (end._time - self._time)


def get_default(device: Any = None) -> Stream:
    gpu = memory.get_gpu(device)
    if gpu.default_stream is None:
        gpu.default_stream = Stream(gpu.device)
    return gpu.default_stream


def get_current(device: Any = None) -> Stream:
    return _THREAD.stream or get_default(device)


@contextmanager
def use_stream(stream: Stream | None) -> Iterator[None]:
    before = _THREAD.stream
    _THREAD.stream = stream or before
    try:
        yield
    finally:
        _THREAD.stream = before


def compute(seconds: float, launches: int = 20) -> None:
    """Queue the kernels of a large model on the current GPU."""
    for _ in range(launches):
        get_current().launch("compute", seconds / launches - SPEEDS.launch)

from __future__ import annotations

import torch

from quorate.core import device_time
from quorate.core.device_time import finish, mark, seconds_between
from quorate.core.stopwatch import Stopwatch


class Stream:
    """A GPU's work: a queue of milliseconds, which it needs after the functions have returned."""

    def __init__(self):
        self.given = self.done = 0.0

    def synchronize(self):
        self.done = self.given


def test_a_gpus_time_is_that_of_its_own_work(monkeypatch):
    stream = Stream()

    class Event:
        def __init__(self, enable_timing):
            assert enable_timing

        def record(self, on):
            self.at = on.given

        def synchronize(self):
            stream.done = max(stream.done, self.at)

        def query(self):
            return stream.done >= self.at

        def elapsed_time(self, end):
            assert stream.done >= end.at, "CUDA refuses events that the GPU has not reached"
            return end.at - self.at

    monkeypatch.setattr(torch.cuda, "Event", Event)
    monkeypatch.setattr(torch.cuda, "current_stream", lambda device: stream)
    gpu = torch.device("cuda", 0)
    start = mark(gpu)
    stream.given += 30
    assert seconds_between(start, mark(gpu)) == 0.03
    stream.given += 5
    finish(gpu)
    assert stream.done == 35
    stopwatch = Stopwatch()
    for _ in range(2):
        stream.given += 400
        with stopwatch.measure(gpu), stopwatch.measure(gpu):
            stream.given += 10
    assert stream.done == 35
    assert stopwatch.read() == 0.02


def test_cpu_timing_uses_perf_counter(monkeypatch):
    times = iter([1.0, 3.5])
    monkeypatch.setattr(device_time.time, "perf_counter", lambda: next(times))
    cpu = torch.device("cpu")
    assert seconds_between(mark(cpu), mark(cpu)) == 2.5
    finish(cpu)

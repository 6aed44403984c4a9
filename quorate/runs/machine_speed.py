"""Measures this machine for a task: its compute and encoding speed, its free memory, and its power draw."""

from __future__ import annotations

import time
from collections.abc import Callable
from statistics import median
from typing import Literal

import torch

from quorate.core.energy_settings import Power
from quorate.exchange.codec_candidates import measure_codec_cost
from quorate.exchange.codecs import Codec
from quorate.exchange.codecs.error_feedback import ErrorFeedback
from quorate.exchange.codecs.int8 import Int8
from quorate.exchange.codecs.qsgd import Qsgd
from quorate.exchange.codecs.top_k import TopK
from quorate.exchange.coding_time import decoding_seconds, encoding_seconds
from quorate.runs.costs.energy_counters import EnergyCounters
from quorate.runs.costs.gpu_energy import gpu_joules
from quorate.training.prepared import PreparedTask

_SECONDS, _AT_MOST = 1.0, 10.0  # of computing; after which two gradients are enough
_FEWEST = 5  # gradients that are timed otherwise
_MOST_ENTRIES, _WORKERS = 1 << 20, 2  # of the updates that are encoded, and whose messages are decoded
_ENCODED = 10  # updates by each codec, of which the fastest counts
_IDLE = 1.0  # seconds


def make_gradient_step(training: PreparedTask, rank: int, batch: int | Literal["full"]) -> Callable[[int], int]:
    """Return a function that computes a rank's gradient for a step, and returns the number of samples used."""
    return lambda step: training.try_gradient(rank % training.size, step, batch)


def seconds_per_sample(gradient: Callable[[int], int], clock: Callable[[], float] = time.perf_counter) -> float:
    """Time several gradients after one warm-up, and return the median seconds per sample.

    Args:
        gradient: function that computes the gradient of a step, and returns the number of samples used.
    """
    gradient(0)
    began, taken = clock(), list[float]()
    while (spent := clock() - began) < _SECONDS or len(taken) < (_FEWEST if spent < _AT_MOST else 2):
        start = clock()
        samples = gradient(len(taken) + 1)
        taken.append((clock() - start) / samples)
    return median(taken)


def encoding_factor(entries: int, device: torch.device, before: Callable[[], object]) -> float:
    """Return this machine's codec time relative to the reference machine's, as the median over three codecs.

    Args:
        entries: the number of elements in the task's updates.
        before: function that is called before each timing, so that the CPU caches are in the same state as in training.
    """
    update = torch.randn(min(entries, _MOST_ENTRIES)).to(device)
    taken: dict[Codec, list[float]] = {ErrorFeedback(TopK(0.01)): [], ErrorFeedback(Int8()): [], Qsgd(): []}
    began = time.perf_counter()
    for number in range(1 + _ENCODED):
        if number > 1 and time.perf_counter() - began > _SECONDS:
            break
        if number:
            before()
        for codec, seconds in taken.items():
            cost = measure_codec_cost(codec, update, _WORKERS, summed=False, repeats=0)
            seconds.append(cost.encode + cost.decode)
    return median(
        min(seconds) / (encoding_seconds(codec, len(update)) + _WORKERS * decoding_seconds(codec, len(update)))
        for codec, seconds in taken.items()
    )


class PowerMeter:
    """Measures a machine's power draw from the energy counters of its processors and its GPU.

    Args:
        device: the device on which this rank computes.
        ranks: the number of ranks on this machine; the processors' energy is split equally among them.
    """

    def __init__(self, device: torch.device, ranks: int, counters: EnergyCounters | None = None) -> None:
        self._device, self._ranks, self._counters = device, ranks, counters or EnergyCounters()

    def joules(self) -> float | None:
        """Return this rank's cumulative energy reading in joules; None if no counter can be read."""
        processors, gpu = self._counters.joules(), gpu_joules(self._device)
        known = [each for each in (None if processors is None else processors / self._ranks, gpu) if each is not None]
        return sum(known) if known else None

    def watts(self, activity: Callable[[], object]) -> float | None:
        """Call `activity`, and return the mean power in watts while it ran; None if no counter can be read."""
        before, began = self.joules(), time.perf_counter()
        activity()
        after, seconds = self.joules(), time.perf_counter() - began
        return None if before is None or after is None else (after - before) / seconds

    def idle(self) -> float | None:
        """Sleep for a second, and return the mean power in watts during that time."""
        return self.watts(lambda: time.sleep(_IDLE))


def power(idle: float | None, busy: float | None) -> Power | None:
    """Return a `Power` of idle and busy watts, with busy at least idle; None if either is unknown."""
    return None if idle is None or busy is None else Power(idle=idle, busy=max(idle, busy))

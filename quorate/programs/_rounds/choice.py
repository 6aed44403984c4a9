"""How `auto` chooses the rounds of a server: fragments as large and as frequent as the links carry.

It sends no probes. Each message tells the rate of its link, under the load of the training itself, so the limit of the
server's own link shows as well. All results must reach every worker, so the slowest link decides.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from math import ceil
from statistics import median
from typing import NamedTuple

from quorate.programs._auto.drift import needed_boost
from quorate.programs._auto.ways import FIRST_FRAGMENTS, RESERVE, count_stale_steps
from quorate.programs._local_steps.change_buckets import find_stretch
from quorate.programs._rounds.messages import PARAMETERS, Arrival, Pace, Update
from quorate.programs._rounds.method import Method

_FRAGMENTS = (2, 3, 4, 6, 8, 12, 16, 24, 32)
_PERIODS = tuple(1 << power for power in range(16))
_FEWEST = 3  # measurements of a link before a choice, and rounds between two choices
_KEPT = 15
_WORTH = 1.02  # times the progress that another pace must promise, since a change drops the updates in transit
_JITTER = 1.3  # times its delay that a result may need, since the workers don't end their steps exactly together
_CODING_SECONDS = 8e-9  # of a worker for each entry of a round: encoding, encryption and the merge
_ROUND_SECONDS = 2e-3  # of a worker for each round, whatever its size
_DRIFT = 1e-3  # further steps for each step of age, so that no cycle is longer than it needs to be
# The local models run at the raised rate, and only frequent averages keep them together.
_LARGEST_BOOST, _LARGEST_BOOST_IN_LONG_CYCLES = 2.0, 1.42
_SHORT_CYCLE = 8
_BOOST_TOLERANCE = 0.08  # the speeds of workers vary a little


@dataclass
class _Link:
    """A worker's latest measurements; transfers are in seconds for each byte."""

    last: Update
    uploads: deque[float] = field(default_factory=lambda: deque(maxlen=_KEPT))
    downloads: deque[float] = field(default_factory=lambda: deque(maxlen=_KEPT))
    delays: deque[float] = field(default_factory=lambda: deque(maxlen=_KEPT))


class _Times(NamedTuple):
    """Measured seconds.

    Args:
        upload: Of the whole model's changes, on the slowest link; likewise `download`.
        latency: From the last update of a round to its result, without the transfers.
        waiting: The further time for which a typical update waits for the last one.
    """

    step: float
    upload: float
    download: float
    latency: float
    waiting: float


class Chooser:
    """Collects measurements, and proposes the pace."""

    def __init__(self, method: Method) -> None:
        self._method = method
        like = method.templates[PARAMETERS]
        self._upload_bytes = method.uplink.message_bytes(like)
        self._download_bytes = method.downlink.message_bytes(like)
        self._links: dict[int, _Link] = {}
        self._hold = 0  # the step before which no shorter cycle is tried
        self._has_sped_up = False
        self._rounds = 0
        self._members: set[int] = set()
        self.reason = "a cautious start, until the links have been measured"

    def choose_first(self, workers: int) -> Pace:
        """Return the pace of the first rounds."""
        boost = self._find_boost([1.0] * max(1, workers), FIRST_FRAGMENTS)
        stretch = find_stretch(FIRST_FRAGMENTS, 1, self._method.lookahead)
        return Pace(period=1, fragments=FIRST_FRAGMENTS, stretch=stretch, boost=boost)

    def add(self, worker: int, update: Update, arrival: Arrival, pace: Pace) -> None:
        """Note the measurements of an update."""
        link = self._links.setdefault(worker, _Link(update))
        link.last = update
        if size := arrival.packet.count_bytes():
            link.uploads.append(arrival.seconds / size)
        if update.model_download:  # on a slow link, it would fall behind again before further measurements
            link.downloads.extend([update.model_download] * _FEWEST)
        if update.download:
            link.downloads.append(update.download)
        if update.delay and update.pace == pace.number:
            link.delays.append(update.delay)

    def choose(self, pace: Pace, step: int, present: Iterable[int], liars: int) -> Pace:
        """Return the pace after a round; it is the given one unless another is clearly better."""
        members = set(present)
        if members != self._members:
            self._members = members
            self._hold = 0
            self._has_sped_up = False
            self._links = {worker: each for worker, each in self._links.items() if worker in members}
        self._rounds += 1
        times = self._measure(pace, liars) if self._rounds % _FEWEST == 0 else None
        if times is None:
            return pace
        speeds = [each.last.speed for each in self._links.values()]
        costs = {
            (period, fragments): self._find_cost(times, period, fragments)
            for period in _PERIODS
            for fragments in _FRAGMENTS
            if step >= self._hold or period * fragments >= pace.cycle
        }
        period, fragments = min(costs, key=costs.__getitem__)
        if _WORTH * costs[period, fragments] < self._find_cost(times, pace.period, pace.fragments):
            pace = self._change(pace, step, times, period, fragments)
        boost = self._find_boost(speeds, pace.cycle)
        if abs(boost / pace.boost - 1) > _BOOST_TOLERANCE or pace.boost > _find_largest_boost(pace.cycle):
            pace = pace.model_copy(update={"boost": boost})
        return pace.model_copy(update={"overlap": self._find_overlap(times, pace.fragments)})

    def _change(self, pace: Pace, step: int, times: _Times, period: int, fragments: int) -> Pace:
        cycle = period * fragments
        if cycle > pace.cycle and self._has_sped_up:
            # A shared link looks faster than it is while it has room. So a failed trial is not repeated soon.
            self._hold = step + max(step // 2, 8 * cycle)
        self._has_sped_up |= cycle < pace.cycle
        for link in self._links.values():
            link.delays.clear()
            for rates in (link.uploads, link.downloads):  # messages of the new size soon outvote these
                kept = list(rates)[-_FEWEST:]
                rates.clear()
                rates.extend(kept)
        self.reason = (
            f"a step takes {times.step:.3g} s; the model's changes take {times.upload:.3g} s to the server,"
            f" and {times.download:.3g} s back"
        )
        stretch = find_stretch(cycle, self._find_overlap(times, fragments), self._method.lookahead)
        return Pace(number=pace.number + 1, period=period, fragments=fragments, stretch=stretch, boost=pace.boost)

    def _measure(self, pace: Pace, liars: int) -> _Times | None:
        """Return the times of the fastest worker and of the slowest links, without those that may be lies."""
        links = self._links.values()
        delays = sorted(median(each.delays) for each in links if len(each.delays) >= _FEWEST)
        steps = sorted(each.last.step_seconds for each in links if each.last.step_seconds)
        uploads = sorted(median(each.uploads) for each in links if len(each.uploads) >= _FEWEST)
        downloads = sorted(median(each.downloads) for each in links if len(each.downloads) >= _FEWEST)
        if min(len(delays), len(steps), len(uploads), len(downloads)) <= liars:
            return None
        upload = uploads[-1 - liars] * self._upload_bytes
        download = downloads[-1 - liars] * self._download_bytes
        latency = max(0.0, delays[liars] - (upload + download) / pace.fragments)
        return _Times(steps[liars], upload, download, latency, max(0.0, median(delays) - delays[liars]))

    @staticmethod
    def _find_delay(times: _Times, fragments: int) -> float:
        return times.latency + (times.upload + times.download) / fragments

    def _find_overlap(self, times: _Times, fragments: int, reserve: float = 1.0) -> int:
        """Return the steps within which a result arrives if the workers end their steps together."""
        return max(1, ceil(reserve * self._find_delay(times, fragments) / times.step))

    def _find_cost(self, times: _Times, period: int, fragments: int) -> float:
        """Return the forecast seconds for the progress of one step with all workers' samples."""
        cycle = period * fragments
        delay = self._find_delay(times, fragments) + times.waiting
        coding = _ROUND_SECONDS / period + _CODING_SECONDS * self._method.layout.numel / cycle
        # A step waits if a link can't carry the rounds, or if a fragment is due before its last result has arrived.
        seconds = max(times.step + coding, RESERVE * max(times.upload, times.download, delay) / cycle)
        age = cycle / 2 + min(cycle, self._find_overlap(times, fragments, _JITTER))
        workers = max(2, len(self._members))
        return seconds * count_stale_steps(age, workers, self._method.is_adaptive) * (1 + _DRIFT * age)

    def _find_boost(self, speeds: list[float], cycle: int) -> float:
        """Return the factor of an adaptive optimizer's learning rate; see `needed_boost`."""
        if not self._method.is_adaptive or not sum(speeds):
            return 1.0
        largest = _find_largest_boost(cycle)
        return round(max(1.0, min(largest, needed_boost([each / sum(speeds) for each in speeds]))), 2)


def _find_largest_boost(cycle: int) -> float:
    return _LARGEST_BOOST if cycle <= _SHORT_CYCLE else _LARGEST_BOOST_IN_LONG_CYCLES


def describe_pace(pace: Pace) -> str:
    """Return a pace of `auto` in words."""
    text = f"streaming_sgd, {pace.fragments} fragments, one every "
    text += "step" if pace.period == 1 else f"{pace.period} steps"
    if pace.boost != 1:
        text += f"; the learning rate is {pace.boost:g} times yours, as local steps need"
    return text

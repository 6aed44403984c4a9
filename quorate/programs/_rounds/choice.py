"""How `auto` chooses the rounds of a server: fragments as large and as frequent as the links carry.

It sends no probes. Each message tells the rate of its link, under the load of the training itself, so the limit of the
server's own link shows as well. All results must reach every worker, so the slowest link decides.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from itertools import product
from math import ceil
from statistics import median
from typing import NamedTuple

from quorate.exchange.exchange import Exchange
from quorate.programs._auto.ways import RESERVE, STREAMED, count_streamed_steps, describe_stream
from quorate.programs._local_steps.step_lengths import find_stretch
from quorate.programs._rounds.messages import PARAMETERS, Arrival, Pace, Update
from quorate.programs._rounds.method import COARSE, Method

_FRAGMENTS = (1, 2, 3, 4, 6, 8, 12, 16, 24, 32)
_PERIODS = tuple(1 << power for power in range(16))
_FEWEST = 3  # measurements of a link before a choice, and rounds between two choices
_KEPT = 15
_WORTH = 1.02  # times the progress that another pace must promise, since a change drops the updates in transit
_JITTER = 1.3  # times its delay that a result may need, since the workers don't end their steps exactly together
_CODING_SECONDS = 8e-9  # of a worker for each entry of a round: encoding, encryption and the merge
_ROUND_SECONDS = 2e-3  # of a worker for each round, whatever its size
_FIRST_FRAGMENTS = 16  # until the links have been measured
_COARSE_CODING_SECONDS = 16e-9  # it has no compiled kernels
_COARSE_WORK = 4.0  # times the server's work with the usual codec, for the same reason


@dataclass
class _Link:
    """A worker's latest measurements; transfers are in seconds for each byte."""

    last: Update
    uploads: deque[float] = field(default_factory=lambda: deque(maxlen=_KEPT))
    downloads: deque[float] = field(default_factory=lambda: deque(maxlen=_KEPT))
    delays: deque[float] = field(default_factory=lambda: deque(maxlen=_KEPT))


class _Rounds(NamedTuple):
    """The fields of a `Pace` among which `auto` chooses."""

    period: int
    fragments: int
    is_coarse: bool

    @property
    def cycle(self) -> int:
        """The steps between two rounds of one fragment."""
        return self.period * self.fragments


class _Times(NamedTuple):
    """Measured seconds.

    Args:
        upload: Of the whole model's changes, on the slowest link; likewise `download`.
        latency: From the last update of a round to its result, without the transfers.
        waiting: The further time for which a typical update waits for the last one.
        work: The server's own time for the whole model, with the usual codec.
        coding: A worker's time for each entry, by `is_coarse`.
    """

    step: float
    upload: float
    download: float
    latency: float
    waiting: float
    work: float
    coding: Mapping[bool, float]


class Chooser:
    """Collects measurements, and proposes the pace."""

    def __init__(self, method: Method) -> None:
        self._method = method
        like = method.templates[PARAMETERS]
        self._upload_bytes = method.uplink.message_bytes(like)
        self._download_bytes = method.downlink.message_bytes(like)
        self._sizes = {False: 1.0}  # of the messages, by `is_coarse`
        if method.may_coarsen:
            self._sizes[True] = Exchange(COARSE).message_bytes(like) / self._upload_bytes
        self._links: dict[int, _Link] = {}
        self._work: deque[float] = deque(maxlen=_KEPT)
        self._hold = 0  # the step before which no shorter cycle is tried
        self._has_sped_up = False
        self._rounds = 0
        self._members: set[int] = set()
        self.reason = "a cautious start, until the links have been measured"

    def choose_first(self) -> Pace:
        """Return the pace of the first rounds."""
        stretch = find_stretch(_FIRST_FRAGMENTS, 1, self._method.lookahead)
        return Pace(period=1, fragments=_FIRST_FRAGMENTS, stretch=stretch, adaptive_rate=self._method.adaptive_rate)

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

    def add_work(self, seconds: float, pace: Pace) -> None:
        """Note the server's time for a round."""
        self._work.append(seconds * pace.fragments / (_COARSE_WORK if pace.is_coarse else 1.0))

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
        # With one fragment, workers may oscillate at a rate that one machine bears, which `adaptive_rate` would notice.
        fragments = _FRAGMENTS if pace.adaptive_rate else _FRAGMENTS[1:]
        costs = {
            each: self._find_cost(times, each)
            for each in map(_Rounds._make, product(_PERIODS, fragments, self._sizes))
            if step >= self._hold or self._find_load(each) <= self._find_load(_describe_rounds(pace))
        }
        best = min(costs, key=costs.__getitem__)
        if _WORTH * costs[best] < self._find_cost(times, _describe_rounds(pace)):
            pace = self._change(pace, step, times, best)
        return pace.model_copy(update={"overlap": self._find_overlap(times, _describe_rounds(pace))})

    def _find_load(self, rounds: _Rounds) -> float:
        """Return the share of the model's changes that rounds send in a step."""
        return self._sizes[rounds.is_coarse] / rounds.cycle

    def _change(self, pace: Pace, step: int, times: _Times, rounds: _Rounds) -> Pace:
        cycle = rounds.cycle
        load, before = self._find_load(rounds), self._find_load(_describe_rounds(pace))
        if load < before and self._has_sped_up:
            # A shared link looks faster than it is while it has room. So a failed trial is not repeated soon.
            self._hold = step + max(step // 2, 8 * cycle)
        self._has_sped_up |= load > before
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
        if times.work:
            self.reason += f"; the server computes {times.work:.3g} s on them"
        stretch = find_stretch(cycle, self._find_overlap(times, rounds), self._method.lookahead)
        return pace.model_copy(update={"number": pace.number + 1, "stretch": stretch, **rounds._asdict()})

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
        work = min(self._work, default=0.0)  # the first rounds also touch new memory, and load kernels
        coding = {
            is_coarse: sorted(each.last.entry_seconds or on_cpu for each in links)[-1 - liars]
            for is_coarse, on_cpu in ((False, _CODING_SECONDS), (True, _COARSE_CODING_SECONDS))
        }
        waiting = max(0.0, median(delays) - delays[liars])
        times = _Times(steps[liars], upload, download, 0.0, waiting, work, coding)
        return times._replace(latency=max(0.0, delays[liars] - self._find_delay(times, _describe_rounds(pace))))

    def _find_delay(self, times: _Times, rounds: _Rounds) -> float:
        transfer = (times.upload + times.download) * self._sizes[rounds.is_coarse]
        return times.latency + (transfer + self._find_work(times, rounds)) / rounds.fragments

    def _find_work(self, times: _Times, rounds: _Rounds) -> float:
        return times.work * (_COARSE_WORK if rounds.is_coarse else 1.0)

    def _find_overlap(self, times: _Times, rounds: _Rounds, reserve: float = 1.0) -> int:
        """Return the steps within which a result arrives if the workers end their steps together."""
        return max(1, ceil(reserve * self._find_delay(times, rounds) / times.step))

    def _find_cost(self, times: _Times, rounds: _Rounds) -> float:
        """Return the forecast seconds for the progress of one step with all workers' samples."""
        method, cycle = self._method, rounds.cycle
        delay = self._find_delay(times, rounds) + times.waiting
        coding = _ROUND_SECONDS / rounds.period + times.coding[rounds.is_coarse] * method.layout.numel / cycle
        # A step waits if a link or the server can't keep up, or if a fragment is due before its last result.
        transfer = max(times.upload, times.download) * self._sizes[rounds.is_coarse]
        seconds = max(times.step + coding, RESERVE * max(transfer, self._find_work(times, rounds), delay) / cycle)
        age = cycle / 2 + min(cycle, self._find_overlap(times, rounds, _JITTER))
        if rounds.is_coarse:
            age *= STREAMED[str(COARSE)]
        workers = max(2, len(self._members))
        return seconds * count_streamed_steps(age, workers, method.is_adaptive, method.adaptive_rate)


def _describe_rounds(pace: Pace) -> _Rounds:
    return _Rounds(pace.period, pace.fragments, pace.is_coarse)


def describe_pace(pace: Pace) -> str:
    """Return a pace of `auto` in words."""
    text = describe_stream(pace.fragments, pace.period)
    if pace.adaptive_rate:
        text += ", adaptive rate"
    if pace.is_coarse:
        text += f", {COARSE}"
    return text

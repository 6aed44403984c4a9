"""How `auto` chooses the rounds of a server: fragments as large and as frequent as the links carry.

It sends no probes. Each message tells the rate of its link, under the load of the training itself, so the limit of the
server's own link shows as well. The slowest link that gets all results decides. With a clock, much thinner ones only
follow; see `trails`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import ceil, inf, log
from statistics import median, median_low
from typing import NamedTuple

from quorate.exchange.exchange import Exchange
from quorate.programs.local_steps.planner import (
    FOLLOWING_MARGIN,
    WITH_SERVER,
    Forecast,
    Link,
    Workers,
    forecast_risk,
    forecast_rounds,
    plan_rounds,
)
from quorate.programs.rounds.messages import PARAMETERS, Arrival, Pace, Update
from quorate.programs.rounds.method import COARSE, Method
from quorate.programs.scaling.lateness import find_efforts, find_trust
from quorate.programs.scaling.rounds import Rounds
from quorate.programs.scaling.rule import find_gain
from quorate.training.division import Pieces

_FEWEST = 3  # measurements of a link before a choice, and rounds between two choices
_KEPT = 15
_WORTH = 1.02  # times the progress that another pace must promise, since a change drops the updates in transit
_STEPS_PER_NOISE = 200.0  # with 1 % of noise in the measurements, the second choice must have saved two steps
_MOST_STEPS = 16.0  # the limit of that, so that a noisy link is followed, too
_RECOVERED = 1.5  # times the time of a usual leader's link, below which a follower leads again
_THINNER = 2.5  # times the time of another link, from which on a worker may follow
_CODING_SECONDS = 8e-9  # of a worker for each entry of a round: encoding, encryption and the merge
_ROUND_SECONDS = 2e-3  # of a worker for each round, whatever its size
_SUMMED_BYTES = 2  # for each entry: a word of a change, and then one that opens the sum
_FIRST_FRAGMENTS = 16  # until the links have been measured
_COARSE_CODING_SECONDS = 16e-9  # it has no compiled kernels
_COARSE_WORK = 4.0  # times the server's work with the usual codec, for the same reason


@dataclass
class _Measurements:
    """A worker's latest measurements; transfers are in seconds for each byte."""

    last: Update
    uploads: deque[float] = field(default_factory=lambda: deque(maxlen=_KEPT))
    downloads: deque[float] = field(default_factory=lambda: deque(maxlen=_KEPT))
    delays: deque[float] = field(default_factory=lambda: deque(maxlen=_KEPT))


class _Times(NamedTuple):
    """Measured seconds.

    Args:
        step: Of a step.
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


class _ChangeDetector:
    """Tells a lasting advantage of another pace from noise, by a cumulative sum (CUSUM) of the steps that it saves.

    On a busy machine, nearly every measurement favours another pace. The threshold grows with the noise, so steady
    measurements are followed at once, and a large advantage sooner than a small one. It also grows with the changes so
    far: the first choice is free, and its correction is cheap.
    """

    def __init__(self) -> None:
        self._saved: dict[tuple[int, int, bool], float] = {}  # by fragments, interval and `is_coarse`
        self._noise: deque[float] = deque(maxlen=4 * _KEPT)
        self._changes = 0
        self._last: tuple[Sequence[Link], Workers] | None = None

    def update(self, current: Forecast, best: Forecast, links: Sequence[Link], workers: Workers) -> bool:
        """Add a measurement, and return whether the best pace has saved enough to replace the current one."""
        if self._last is not None:
            ratio = _count_round_steps(current, links, workers) / _count_round_steps(current, *self._last)
            self._noise.append(abs(log(ratio)))
        self._last = (links, workers)

        candidate = (best.rounds.fragments, best.rounds.interval, best.link.is_coarse)
        self._saved.setdefault(candidate, 0.0)
        steps = _FEWEST * current.rounds.interval
        for (fragments, interval, is_coarse), saved in self._saved.items():
            other = forecast_rounds(fragments, interval, links[is_coarse], workers, WITH_SERVER)
            gain = current.cost / other.cost - _WORTH
            self._saved[fragments, interval, is_coarse] = max(0.0, saved + steps * gain)

        noise = median_low(self._noise or [0.0])  # a lasting change is a single jump, which a median ignores
        threshold = min(_MOST_STEPS, _STEPS_PER_NOISE * noise * self._changes**2)
        return _WORTH * best.cost < current.cost and self._saved[candidate] > threshold

    def note_change(self) -> None:
        """Begin the comparison with a new pace."""
        self._changes += 1
        self._saved.clear()


class Chooser:
    """Collects measurements, and proposes the pace."""

    def __init__(self, method: Method) -> None:
        self._method = method
        like = method.templates[PARAMETERS]
        self._upload_bytes = method.uplink.message_bytes(like)
        if method.summed:
            self._upload_bytes = _SUMMED_BYTES * len(like)
        self._download_bytes = method.downlink.message_bytes(like)
        self._sizes = {False: 1.0}  # of the messages, by `is_coarse`
        if method.may_coarsen:
            self._sizes[True] = Exchange(COARSE).message_bytes(like) / self._upload_bytes
        self._links: dict[int, _Measurements] = {}
        self._work: deque[float] = deque(maxlen=_KEPT)
        self._hold = 0  # the step before which no shorter cycle is tried
        self._has_sped_up = False
        self._detector = _ChangeDetector()
        self._rounds = 0
        self._members: set[int] = set()
        self.followers: frozenset[int] = frozenset()
        self.reason = "a cautious start, until the links have been measured"

    def choose_first(self) -> Pace:
        """Return the pace of the first rounds."""
        stretch = Rounds(_FIRST_FRAGMENTS, lookahead=self._method.lookahead).stretch
        return Pace(period=1, fragments=_FIRST_FRAGMENTS, stretch=stretch, adaptive_rate=self._method.adaptive_rate)

    def add(self, worker: int, update: Update, arrival: Arrival, pace: Pace) -> None:
        """Note the measurements of an update."""
        link = self._links.setdefault(worker, _Measurements(update))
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

    def choose(self, pace: Pace, step: int, present: Iterable[int], liars: int, has_clock: bool = False) -> Pace:
        """Return the pace after a round; it is the given one unless another is lastingly better."""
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
        method = self._method
        processes = median_low(each.last.processes for each in self._links.values())
        micro_batches = median_low(each.last.micro_batches for each in self._links.values())
        workers = Workers(
            max(2, len(members)),
            times.step,
            method.is_adaptive,
            adaptive_rate=pace.adaptive_rate,
            lookahead=method.lookahead,
            has_clock=has_clock,
            processes=processes,
            pieces=Pieces(micro_batches=micro_batches),
        )
        may_follow = has_clock and pace.adaptive_rate and not pace.skew
        may_follow &= method.takes_single_updates and method.weighting != "equal"
        self.followers = self._choose_followers(pace, workers) if may_follow else frozenset()
        if self.followers:
            times = self._measure(pace, liars, self.followers) or times
            workers = workers._replace(size=max(2, len(members - self.followers)), step_seconds=times.step)
        links = [self._make_link(times, is_coarse) for is_coarse in self._sizes]
        limits = WITH_SERVER
        allowed = links
        if pace.skew:
            limits = limits.tighten_for_skew(method.is_adaptive)
            workers = workers._replace(has_clock=False)
            allowed = links[:1]
        current = forecast_rounds(pace.fragments, pace.period, links[pace.is_coarse], workers, WITH_SERVER)
        is_too_long = pace.cycle > limits.longest_cycle or current.link not in allowed
        if step < self._hold and not is_too_long:
            limits = limits._replace(most_load=current.link.find_load(pace.cycle))
        best = plan_rounds(allowed, workers, limits)
        if best is not None and (is_too_long or self._detector.update(current, best, links, workers)):
            return self._change(pace, step, times, current, best, workers)
        return pace.model_copy(update={"overlap": _find_overlap(current, workers)})

    def _choose_followers(self, pace: Pace, workers: Workers) -> frozenset[int]:
        """Return the workers whose links would hold the others back."""
        seconds = {}  # for the changes of the whole model, in both directions
        for worker, link in self._links.items():
            if len(link.downloads) >= _FEWEST:
                upload = median(link.uploads) if len(link.uploads) >= _FEWEST else 0.0
                seconds[worker] = upload * self._upload_bytes + median(link.downloads) * self._download_bytes
        usual = median([each for worker, each in seconds.items() if worker not in self.followers] or [inf])
        present = {each for each in self.followers if seconds.get(each, 0.0) > _RECOVERED * usual}
        options = [frozenset(present), frozenset[int]()]
        for limit in sorted(seconds.values()):
            options.append(frozenset(worker for worker, each in seconds.items() if each > _THINNER * limit))
        options = list(dict.fromkeys(options))
        if len(options) == 1:
            return options[0]
        speeds = [self._forecast_speed(pace, workers, {each: seconds[each] for each in option}) for option in options]
        speeds[0] *= FOLLOWING_MARGIN
        return options[speeds.index(max(speeds))]

    def _forecast_speed(self, pace: Pace, workers: Workers, followers: Mapping[int, float]) -> float:
        """Return the steps of one machine in a second, given the seconds of each follower's exchange."""
        times = self._measure(pace, 0, followers)
        if times is None:
            return 0.0
        links = [self._make_link(times, is_coarse) for is_coarse in self._sizes]
        best = plan_rounds(links, workers._replace(step_seconds=times.step), WITH_SERVER)
        if best is None:
            return 0.0
        speeds = {worker: 1 / max(1.0, link.last.step_seconds / times.step) for worker, link in self._links.items()}
        delays = {worker: seconds / times.step + best.rounds.cycle for worker, seconds in followers.items()}
        risk = forecast_risk(best.rounds.age, best.link.is_coarse)
        worth = sum(each.speed * find_trust(risk, each.lag) for each in find_efforts(speeds, delays).values())
        return find_gain(risk, worth) / best.seconds

    def _change(
        self, pace: Pace, step: int, times: _Times, current: Forecast, best: Forecast, workers: Workers
    ) -> Pace:
        rounds = replace(best.rounds, overlap=_find_overlap(best, workers))
        load = best.link.find_load(rounds.cycle)
        before = current.link.find_load(pace.cycle)
        if load < before and self._has_sped_up:
            # A shared link looks faster than it is while it has room. So a failed trial is not repeated soon.
            self._hold = step + max(step // 2, 8 * rounds.cycle)
        self._has_sped_up |= load > before
        self._detector.note_change()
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
        changes = {
            "number": pace.number + 1,
            "period": rounds.interval,
            "fragments": rounds.fragments,
            "overlap": rounds.overlap,
            "stretch": rounds.stretch,
            "is_coarse": best.link.is_coarse,
        }
        return pace.model_copy(update=changes)

    def _measure(self, pace: Pace, liars: int, without: Collection[int] = ()) -> _Times | None:
        """Return the times of the fastest worker and of the slowest links, without those that may be lies."""
        links = [each for worker, each in self._links.items() if worker not in without]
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
        explained = self._make_link(times, pace.is_coarse).find_delay(pace.fragments)
        return times._replace(latency=max(0.0, delays[liars] - explained))

    def _make_link(self, times: _Times, is_coarse: bool) -> Link:
        """Return the times with one codec, as the planner takes them."""
        size = self._sizes[is_coarse]
        work = times.work * (_COARSE_WORK if is_coarse else 1.0)
        return Link(
            latency=times.latency,
            transfer=(times.upload + times.download) * size + work,
            coding=times.coding[is_coarse] * self._method.layout.numel,
            per_round=_ROUND_SECONDS,
            bottleneck=max(times.upload * size, times.download * size, work),
            waiting=times.waiting,
            size=size,
            is_coarse=is_coarse,
            serial=0.5 if self._method.summed else 0.0,
        )


def _count_round_steps(forecast: Forecast, links: Sequence[Link], workers: Workers) -> float:
    """Return the steps from the start of a step to its round's result, at a forecast's pace with the given times."""
    link = links[forecast.link.is_coarse]
    return 1 + (link.find_delay(forecast.rounds.fragments) + link.waiting) / workers.step_seconds


def _find_overlap(forecast: Forecast, workers: Workers) -> int:
    """Return the steps within which a result arrives if the workers end their steps together."""
    return max(1, ceil(forecast.link.find_delay(forecast.rounds.fragments) / workers.step_seconds))


def describe_pace(pace: Pace) -> str:
    """Return a pace of `auto` in words."""
    if pace.shares_gradients:
        return "shared gradients"
    text = Rounds(pace.fragments, pace.period).describe()
    if pace.adaptive_rate:
        text += ", adaptive rate"
    if pace.is_coarse:
        text += f", {COARSE}"
    return text

"""A server's control of the workers' learning rates, and with a clock also of their weights."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from statistics import harmonic_mean, median

from quorate.core.log import Problem
from quorate.exchange.codecs.common.properties import get_fidelity
from quorate.programs.local_steps.skew import can_find_skew, describe_skew
from quorate.programs.rounds.different_data import SkewWatch
from quorate.programs.rounds.messages import Update
from quorate.programs.rounds.method import COARSE, Method
from quorate.programs.rounds.record import Observer, Record
from quorate.programs.rounds.rule import Contribution, Round
from quorate.programs.scaling import explosions, rule
from quorate.programs.scaling.constants import LARGEST_BOOST
from quorate.programs.scaling.lateness import Effort, find_efforts
from quorate.programs.scaling.measure import Measured
from quorate.programs.scaling.rounds import Rounds
from quorate.programs.scaling.spare_workers import FIRST_VERDICT, list_spare_workers

_LARGEST_ROBUST_BOOST = 2.0  # such an aggregator leaves more noise than the mean whose agreement is measured
_SLOWEST = 1 / 1024
_BLIND = (
    "the optimizer's momentum is unknown or above 0.97, so \"auto\" can't tell whether the workers' data differ, and"
    " assumes that they don't; if they do, give `samples=`"
)
_UNCORRECTED = (
    "the workers' data differ, or some workers lie. A robust aggregator can't tell which, and may leave out what only"
    " a few have; if you trust all workers, leave out `aggregator`"
)


class Rates:
    """Gives the rounds of a record to the rule of `quorate.programs.scaling`, and its factors to the record's pace."""

    def __init__(self, method: Method, record: Record, observer: Observer) -> None:
        self._method = method
        self._record = record
        self._observer = observer
        self._conditions = rule.Conditions(
            efforts=(Effort(),) * len(record.workers) if record.scripts.clock else (),
            has_fixed_length=method.has_fixed_length,
            largest=_LARGEST_ROBUST_BOOST if method.is_robust else LARGEST_BOOST,
            max_gain=method.max_gain,
        )
        self._state = rule.assume_boost(record.pace.boost, self._conditions)
        self.watch = SkewWatch(record.pace)
        self._workers: list[int] = []  # of the efforts
        self._updates: dict[int, Update] = {}  # the last one of each worker
        self._verdict_due = record.step + FIRST_VERDICT
        self._told: set[str] = set()

    def weigh(self, round: Round, followers: Mapping[int, tuple[float, float]]) -> Round:
        """Return a round whose weights suit the clock: each step counts once, and a late one less.

        Args:
            followers: The speed of each, and the steps by which its link delays it.
        """
        if not self._record.scripts.clock or not self._record.pace.adaptive_rate or not round.speeds:
            return round
        fastest = max(round.speeds.values()) or 1.0
        speeds = {worker: each / fastest for worker, each in round.speeds.items()}
        speeds |= {worker: speed for worker, (speed, _) in followers.items()}
        efforts = find_efforts(
            {worker: max(_SLOWEST, each) for worker, each in speeds.items()},
            {worker: delay for worker, (_, delay) in followers.items()},
        )
        self._conditions = self._conditions._replace(
            efforts=tuple(efforts.values()), processes=self._count_processes(efforts)
        )
        self._workers = list(efforts)
        if self._method.weighting != "samples" or self._conditions.skew:  # no worker's data may count less
            return round
        decision = rule.decide(self._state, self._conditions)
        # A worker that has more processes has larger batches.
        samples = {worker: round.weights.get(worker, min(round.weights.values())) for worker in efforts}
        counts = {worker: samples[worker] * decision.trust(each.lag) for worker, each in efforts.items()}
        total = sum(counts[worker] * each.speed for worker, each in efforts.items())
        return round._replace(weights={worker: each / total for worker, each in counts.items()})

    def _count_processes(self, workers: Iterable[int]) -> tuple[float, ...]:
        """Return the processes that each worker stands for; with equal weights, the small ones decide on the noise."""
        counts = [self._updates[each].processes if each in self._updates else 1 for each in workers]
        if self._method.is_robust:  # a liar could raise the rate of all
            return (min(counts),) * len(counts)
        if self._method.weighting != "samples" or self._method.summed:
            return (harmonic_mean(counts),) * len(counts)
        return tuple(counts)

    def measure(self, round: Round, measured: Mapping[int, Measured], counted: Mapping[int, Contribution]) -> None:
        """Take a round, with the agreement of each fragment, and a contribution of each worker that has counted."""
        record = self._record
        updates = [each.update for each in counted.values()]
        fidelity = get_fidelity(COARSE if record.pace.is_coarse else self._method.uplink.codec)
        self._conditions = self._conditions._replace(fidelity=fidelity)
        for fragment, each in measured.items():
            # The first changes of newcomers are short. Were they taken as usual, the next ones would seem to explode.
            are_new = 2 * median(own.made for own in updates) < min(record.step, record.pace.cycle)
            rate = 0.0 if are_new else median(own.rate for own in updates)
            self._state = rule.update(self._state, self._conditions, fragment, each, rate)
        self._updates |= {worker: each.update for worker, each in counted.items()}
        if not round.is_final:  # after which the pace stays as it is
            self._follow_optimizers()
        if self._method.pace is None and not round.is_final:
            if self._method.is_adaptive and record.scripts.clock:  # whose workers should have the same data
                self.watch.note_ages(round)
            if not self._method.summed:  # otherwise each worker measures its own part
                self.watch.add(round, record.pace, fidelity)
            self._follow_skew(_shorten(self.watch.skew))
            if len(counted) > 1 and not all(can_find_skew(each.momentum) for each in updates):
                self._tell_once("blind", _BLIND)
        if record.step >= self._verdict_due and self._workers:
            self._verdict_due = 4 * record.step
            self._name_spare_workers()

    def _follow_optimizers(self) -> None:
        """Take what the workers' trials have shown, which they make only once they have a clock."""
        record = self._record
        self._updates = {worker: each for worker, each in self._updates.items() if worker in record.workers}
        if not self._updates:
            return
        has_fixed_length = all(each.has_fixed_length for each in self._updates.values())
        self._conditions = self._conditions._replace(
            has_fixed_length=self._method.has_fixed_length or has_fixed_length,
            warms_up=all(each.warms_up for each in self._updates.values()),
        )
        if self._method.pace is not None:
            return
        adapts = all(map(self._bears_gain, self._updates.values()))
        if adapts != record.pace.adaptive_rate:
            self._state = rule.State()
            record.pace = record.pace.model_copy(update={"adaptive_rate": adapts, "boost": 1.0, "stretch": 1.0})

    def _bears_gain(self, update: Update) -> bool:
        """Return the result of a worker's trial; without a clock, the kind of its optimizer decides."""
        has_clock = update.schedule is not None and update.schedule.clock > 0
        return update.bears_gain or (self._method.adaptive_rate and not has_clock)

    def _follow_skew(self, skew: float) -> None:
        record = self._record
        if not self._method.is_robust:
            record.pace = record.pace.model_copy(update={"skew": skew})
        elif skew:  # liars could slow the rounds
            self._tell_once("skew", Problem(f"step {record.step}: {_UNCORRECTED}"))
        if record.pace.skew:
            self._tell_once("skew", Problem(f"step {record.step}: {describe_skew(record.pace.skew)}"))

    def _tell_once(self, topic: str, text: str) -> None:
        if topic not in self._told:
            self._told.add(topic)
            self._observer.log(text)

    def _name_spare_workers(self) -> None:
        spare = list_spare_workers(rule.decide(self._state, self._conditions), self._conditions)
        names = [f"`{self._observer.name(self._workers[each])}`" for each in spare]
        if names:
            self._observer.log(
                f"step {self._record.step}: without {', '.join(names)}, the run would now be about as fast"
            )

    def adapt_pace(self) -> None:
        """Set the pace's factors of the learning rate, if they adapt."""
        pace = self._record.pace
        if not pace.adaptive_rate:
            return
        overlap = self._method.overlap or min(pace.overlap, pace.cycle) or 1
        self._conditions = self._conditions._replace(
            rounds=Rounds(pace.fragments, pace.period, overlap, self._method.lookahead),
            steps=self._record.step,
            skew=_shorten(self.watch.skew),
        )
        decision = rule.decide(self._state, self._conditions)
        if decision.has_exploded and self._conditions.efforts:
            self._tell_once("explosion", f"step {self._record.step}: {explosions.ADVICE}")
        self._record.pace = pace.model_copy(update={"boost": decision.boost, "stretch": decision.stretch})


def _shorten(value: float) -> float:
    """Return a number with few digits, since each result carries it as text."""
    return round(value, 2)

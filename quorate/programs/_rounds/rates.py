"""A server's control of the workers' learning rates, and with a clock also of their weights."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from statistics import median

from quorate.core.log import Problem
from quorate.exchange.codecs._properties import get_fidelity
from quorate.programs._local_steps.skew import can_find_skew
from quorate.programs._local_steps.step_lengths import LARGEST_BOOST, Effort, Measured, RateControl
from quorate.programs._rounds.different_data import SkewWatch
from quorate.programs._rounds.messages import Pace
from quorate.programs._rounds.method import COARSE, Method
from quorate.programs._rounds.record import Observer, Record
from quorate.programs._rounds.rule import Contribution, Round

_LARGEST_ROBUST_BOOST = 2.0  # such an aggregator leaves more noise than the mean whose agreement is measured
_FIRST_VERDICT = 128  # the steps after which spare workers are first named; before, the gain still grows
_SLOWEST = 1 / 1024
_BLIND = (
    "the optimizer's momentum is unknown or above 0.97, so \"auto\" can't tell whether the workers' data differ, and"
    ' assumes that they don\'t; if they do, use AdamW, or "local_sgd" with a short `period`'
)
_UNCORRECTED = (
    "the workers' data differ, or some workers lie. A robust aggregator can't tell which, and may leave out what only"
    " a few have; if you trust all workers, leave out `aggregator`"
)


def find_lag(speed: float) -> float:
    """Return the lag of a slow worker: its step begins with an older model, and its momentum is older, too."""
    return 2.5 * (1 / speed - 1)


class Rates:
    """Follows the rounds of a record, and sets the factors of its pace."""

    def __init__(self, method: Method, record: Record, observer: Observer) -> None:
        self._method = method
        self._record = record
        self._observer = observer
        self._control = RateControl(_LARGEST_ROBUST_BOOST if method.is_robust else LARGEST_BOOST)
        self._control.has_fixed_length = method.has_fixed_length
        self._control.efforts = [Effort()] * len(record.workers) if record.scripts.clock else ()
        self._control.assume_boost(record.pace.boost)
        self.watch = SkewWatch(record.pace)
        self._workers: list[int] = []  # of the efforts
        self._verdict_due = record.step + _FIRST_VERDICT
        self._told: set[str] = set()

    def weigh(self, round: Round, followers: Mapping[int, Effort]) -> Round:
        """Return a round whose weights suit the clock: each step counts once, and a late one less."""
        if not self._record.scripts.clock or not self._record.pace.adaptive_rate or not round.speeds:
            return round
        fastest = max(round.speeds.values()) or 1.0
        speeds = {worker: max(_SLOWEST, each / fastest) for worker, each in round.speeds.items()}
        # Only the fast workers damp an oscillation, so a lag weighs more if slow ones make most of the steps.
        fast = sum(each for each in speeds.values() if find_lag(each) < 1) or 1.0
        excess = max(1.0, sum(speeds.values()) / fast - 1) ** 0.5
        efforts = {worker: Effort(speed, excess * find_lag(speed)) for worker, speed in speeds.items()} | dict(
            followers
        )
        control = self._control
        control.efforts = list(efforts.values())
        self._workers = list(efforts)
        if self._method.weighting != "samples" or control.skew:  # no worker's data may count less
            return round
        # A worker that has more processes has larger batches.
        samples = {worker: round.weights.get(worker, min(round.weights.values())) for worker in efforts}
        counts = {worker: samples[worker] * control.trust(each.lag) for worker, each in efforts.items()}
        total = sum(counts[worker] * each.speed for worker, each in efforts.items())
        return round._replace(weights={worker: each / total for worker, each in counts.items()})

    def measure(self, round: Round, measured: Mapping[int, Measured], counted: Collection[Contribution]) -> None:
        """Take a round, with the agreement of each fragment."""
        record = self._record
        self._control.fidelity = get_fidelity(COARSE if record.pace.is_coarse else self._method.uplink.codec)
        for fragment, each in measured.items():
            # The first changes of newcomers are short. Were they taken as usual, the next ones would seem to explode.
            are_new = 2 * median(own.update.made for own in counted) < min(record.step, record.pace.cycle)
            self._control.add_round(fragment, each, 0.0 if are_new else median(own.update.rate for own in counted))
        if self._method.pace is None and not round.is_final:
            if self._method.is_adaptive and record.scripts.clock:  # whose workers should have the same data
                self.watch.note_ages(round)
            if not self._method.summed:  # otherwise each worker measures its own part
                self.watch.add(round, record.pace, self._control.fidelity)
            self._follow_skew(_shorten(self.watch.skew))
            if len(counted) > 1 and not all(can_find_skew(each.update.momentum) for each in counted):
                self._tell_once("blind", _BLIND)
        if record.step >= self._verdict_due and self._workers:
            self._verdict_due = 4 * record.step
            self._name_spare_workers()

    def _follow_skew(self, skew: float) -> None:
        record = self._record
        if not self._method.is_robust:
            record.pace = record.pace.model_copy(update={"skew": skew})
        elif skew:  # liars could slow the rounds, and falsify the mean squares
            self._tell_once("skew", Problem(f"step {record.step}: {_UNCORRECTED}"))
        if record.pace.corrects_drift:
            self._tell_once("skew", Problem(f"step {record.step}: {describe_skew(record.pace)}"))

    def _tell_once(self, topic: str, text: str) -> None:
        if topic not in self._told:
            self._told.add(topic)
            self._observer.log(text)

    def _name_spare_workers(self) -> None:
        names = [f"`{self._observer.name(self._workers[each])}`" for each in self._control.list_spare_workers()]
        if names:
            self._observer.log(
                f"step {self._record.step}: without {', '.join(names)}, the run would now be about as fast"
            )

    def adapt_pace(self) -> None:
        """Set the pace's factors of the learning rate, if they adapt."""
        pace = self._record.pace
        control = self._control
        if pace.adaptive_rate:
            overlap = self._method.overlap or min(pace.overlap, pace.cycle) or 1
            control.skew = _shorten(self.watch.skew)
            control.set_rounds(pace.fragments, pace.period, overlap, self._method.lookahead)
            factors = {"boost": control.boost, "stretch": control.stretch, "worth": _shorten(control.worth)}
            self._record.pace = pace.model_copy(update=factors)


def _shorten(value: float) -> float:
    """Return a number with few digits, since each result carries it as text."""
    return round(value, 2)


def describe_skew(pace: Pace) -> str:
    """Return what different data cost."""
    return (
        f"the workers' data differ ({pace.skew:.0%} of their drift is systematic), so the rate and the clock hardly"
        " rise. They exchange the whole model in every step or two, and wait if a link carries less than 4 bits for"
        ' each parameter and step; "diloco" sends less, but may end with a worse model'
    )

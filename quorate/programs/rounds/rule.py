"""When the server ends a round, with which updates, and whom it calls before.

The fastest worker sets the pace. When it reaches the step of a round, the others are called: they send what they have,
and skip to that step. The round waits a moment for those that are usually in time. A late update waits for the next
round of its fragment. Where f workers may lie, each decision needs f + 1 of them.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from math import inf
from types import MappingProxyType
from typing import NamedTuple

from torch import Tensor

from quorate.programs.rounds.coding import Change
from quorate.programs.rounds.messages import Call, Pace, Update
from quorate.programs.rounds.method import Method
from quorate.programs.rounds.weights import Effort, compute_weights
from quorate.programs.scaling.measure import Measured

_PATIENCE = 10.0  # seconds until slow workers are called, if a fixed `overlap` asks for a repeatable result
_GRACE_STEPS = 1.5  # a worker of the same speed answers a call within a step
_GRACE_SECONDS = 0.05  # for each step of a period, up to a second: a busy machine delays even a quick worker
_REMEMBERED = 256  # steps of which the time is kept at which they became due


class Contribution(NamedTuple):
    """A worker's change of one fragment.

    Args:
        process: The random number of the worker's process.
        change: None if it can't be used; the worker then loses it.
        extras: Running statistics and other buffers, which travel with the last fragment.
        largest: The magnitude of its largest change of a parameter, and of a running statistic, by part.
    """

    process: int
    update: Update
    change: Change | None
    extras: Mapping[str, Tensor]
    largest: Mapping[str, float]


class Total(NamedTuple):
    """The sum of the contributions to a fragment, if the server can read none of them.

    Args:
        weight: The sum of the factors by which their workers have multiplied them.
        extras: The mean running statistics, if the fragment has them.
    """

    change: Change
    weight: float
    extras: Mapping[str, Tensor]
    measured: Measured


class Round(NamedTuple):
    """A round that ends.

    Args:
        contributions: For each fragment, the workers' contributions, in the order of their numbers.
        weights: The weight of each worker's change.
        scheduled: The fragment whose turn it is; None if the step ends no period.
        is_final: Whether the workers' loops have ended, so that all fragments are averaged.
        late: The workers that have not reached it in time.
        speeds: The share of the steps that each worker with a weight makes.
        totals: By fragment, what stands for its contributions.
        values: The means of what scripts have logged, if no report has that.
    """

    step: int
    contributions: Mapping[int, Mapping[int, Contribution]]
    weights: Mapping[int, float]
    scheduled: int | None
    is_final: bool
    is_last: bool
    late: list[int]
    speeds: Mapping[int, float] = MappingProxyType({})
    totals: Mapping[int, Total] = MappingProxyType({})
    values: Mapping[str, float] = MappingProxyType({})


@dataclass
class _Standing:
    """What is known of a connected worker.

    Args:
        reached: The step of its last update.
        announced: That of the last one which has begun to arrive.
        is_punctual: Whether a round waits for it.
        last: Its last update.
        called: The step of its last call.
        delay: The last one that it has reported.
    """

    reached: int
    announced: int
    is_punctual: bool
    last: Update | None = None
    called: int = 0
    is_called_to_end: bool = False
    delay: float = 0.0

    @property
    def has_ended(self) -> bool:
        return self.last is not None and self.last.has_ended

    @property
    def has_more(self) -> bool:
        return self.last is not None and self.last.has_more

    @property
    def step_seconds(self) -> float:
        return 0.0 if self.last is None else self.last.step_seconds


class RoundRule:
    """The updates that wait, and the decisions about them. All times are seconds on any one clock.

    Args:
        step: That of the last round.
    """

    def __init__(self, method: Method, pace: Pace, step: int) -> None:
        self._method = method
        self.pace = pace
        self.step = step
        self._patience = 0.0 if method.overlap is None else _PATIENCE
        self._present: dict[int, _Standing] = {}
        self._waiting: defaultdict[int, dict[int, Contribution]] = defaultdict(dict)
        self._lead = step  # that enough workers have reached
        self._leads: deque[tuple[int, float]] = deque(maxlen=_REMEMBERED)  # with the time of each
        self._upload_seconds = 0.0  # of the update that has begun the end
        self._end_time: float | None = None  # at which enough workers had finished
        self.awaited: Collection[int] = ()
        """The workers for which each round waits, however long that takes."""
        self.expects_return = False
        """Whether the run goes on although all present workers have ended."""

    @property
    def has_due_round(self) -> bool:
        """Whether a worker has reached the step of a regular round that has not ended."""
        return self._find_next_step() is not None

    @property
    def lacks_quorum(self) -> bool:
        """Whether such a round can't end, since too few workers have reached it."""
        step = self._find_next_step()
        return step is not None and not self._has_quorum(step)

    def list_awaited(self) -> list[int]:
        """Return those of `awaited` that have not reached the round that is due."""
        ready = self._list_ready(self._find_next_step() or 0)
        return [each for each in self.awaited if each in self._present and each not in ready]

    def is_called_to_end(self, worker: int) -> bool:
        """Return whether a worker has been told that only the last round is left."""
        return worker in self._present and self._present[worker].is_called_to_end

    def make_empty_round(self, is_last: bool) -> Round:
        """Return a round without changes, by which the workers learn of another pace, or of the run's end."""
        contributions: dict[int, dict[int, Contribution]] = {each: {} for each in range(self.pace.fragments)}
        return Round(self.step, contributions, {}, scheduled=None, is_final=is_last, is_last=is_last, late=[])

    @property
    def is_ending(self) -> bool:
        """Whether enough workers have made the run's last step."""
        return self._end_time is not None

    @property
    def may_change_pace(self) -> bool:
        """Whether the workers would send the waiting changes again, which one that is leaving can't."""
        are_last = (each.update.has_ended for waiting in self._waiting.values() for each in waiting.values())
        return not self.is_ending and not any(are_last)

    def join(self, worker: int, is_punctual: bool) -> None:
        """Expect updates from a worker."""
        self._present[worker] = _Standing(self.step, self.step, is_punctual)

    def leave(self, worker: int) -> None:
        """Expect no further updates from a worker; those that it has sent still count."""
        self._present.pop(worker, None)

    def change_pace(self, pace: Pace) -> None:
        """Continue with another pace; if its rounds differ, the waiting updates are dropped."""
        if not pace.has_same_rounds(self.pace):
            self._waiting.clear()
            self._leads.clear()
            self._lead = self.step
            for standing in self._present.values():
                standing.reached = self.step
                standing.last = None
        self.pace = pace

    def announce(self, worker: int, update: Update) -> None:
        """Note that an update has begun to arrive, so that the others can be called early."""
        self._present[worker].announced = max(self._present[worker].announced, update.step)

    def add(
        self, worker: int, update: Update, contributions: Mapping[int, Contribution], now: float, seconds: float = 0.0
    ) -> None:
        """Take an update that has needed `seconds` to arrive, with its contribution to each of its fragments."""
        self.announce(worker, update)
        standing = self._present[worker]
        standing.reached = max(standing.reached, update.step)
        standing.last = update
        standing.delay = update.delay or standing.delay
        standing.is_punctual = now <= self._find_due_time(update.step) + self._find_longest_wait()
        self.add_changes(worker, contributions)
        lead = self._find_credible(each.reached for each in self._present.values())
        lead = min(lead, self._method.steps or lead)
        if lead > self._lead:
            self._lead = lead
            self._leads.append((lead, now))
        if self._end_time is None and sum(map(self._has_finished, self._present.values())) > self.count_liars():
            self._end_time = now
            self._upload_seconds = seconds  # the others have all fragments to send, too

    def add_changes(self, worker: int, contributions: Mapping[int, Contribution]) -> None:
        """Let changes wait for the next rounds of their fragments; their worker need not have joined."""
        for fragment, contribution in contributions.items():
            self._waiting[fragment][worker] = contribution

    def has_changes(self, worker: int) -> bool:
        """Return whether any change of a worker waits."""
        return any(worker in each for each in self._waiting.values())

    def count_liars(self) -> int:
        """Return how many of the present workers may lie."""
        return self._method.count_liars(len(self._present))

    def take_calls(self, now: float) -> list[tuple[int, Call]]:
        """Return the calls that are due and have not been made yet."""
        if self._end_time is not None and now >= self._end_time + self._patience:
            call = Call(step=self._lead, is_final=True)
        else:
            call = Call(step=self._find_called_step(now))
        calls = []
        for worker, standing in self._present.items():
            if self._needs_call(standing, call):
                standing.called = call.step
                standing.is_called_to_end = call.is_final
                calls.append((worker, call))
        return calls

    def take_round(self, now: float) -> Round | None:
        """End the next round, and return it; None if it has to wait."""
        step = self._find_next_step()
        if step is not None:
            return self._end_regular_round(step, now)
        have_all_ended = bool(self._present) and all(each.has_ended for each in self._present.values())
        if self._end_time is not None or have_all_ended:
            return self._end_final_round(now)
        return None

    def find_pause(self, now: float) -> float:
        """Return the seconds after which a decision may change, even if no message arrives."""
        step = self._find_next_step()
        due = self._end_time if step is None else self._find_due_time(step)
        pause = self._find_longest_wait() - self._patience
        if due is not None:
            deadlines = (due + self._patience, due + self._find_longest_wait())
            pause = min([pause, *(each - now for each in deadlines if each > now)])
        return pause

    def _find_credible[Number: (int, float)](self, numbers: Iterable[Number]) -> Number:
        """Return the highest step or time that a worker has reported who does not lie."""
        ordered = sorted(numbers, reverse=True)
        liars = self.count_liars()
        return ordered[liars] if liars < len(ordered) else 0

    def _find_due_time(self, step: int) -> float:
        """Return when enough workers had reached a step; infinity if they have not yet."""
        if step > self._lead:
            return inf
        due = -inf
        for lead, time in reversed(self._leads):
            if lead < step:
                break
            due = time
        return due

    def _find_next_step(self) -> int | None:
        """Return the step of the next regular round, if it is due."""
        step = self._find_step_before(self._lead)
        if step > self._lead or step >= (self._method.steps or inf):
            return None
        if self._has_quorum(step):
            return step
        # The workers that this round needs may be waiting for the result of an earlier one, which is then not skipped.
        reached = sorted((step if each.has_ended else each.reached for each in self._present.values()), reverse=True)
        slowest_needed = min(reached[: self._method.needed_updates], default=step)
        return min(step, self._find_step_before(slowest_needed))

    def _find_step_before(self, reached: int) -> int:
        """Return the first round for workers at a step; those more than a cycle behind would only repeat a fragment."""
        period = self.pace.period
        return max(self.step, reached - self.pace.cycle) // period * period + period

    def _list_ready(self, step: int) -> set[int]:
        return {worker for worker, each in self._present.items() if each.has_ended or each.reached >= step}

    def _has_quorum(self, step: int) -> bool:
        """Return whether the round at a step has as many workers as it needs, with those whose late changes wait."""
        senders = self._waiting[self._method.find_fragment(self.pace, step)]
        return len(self._list_ready(step) | senders.keys()) >= self._method.needed_updates

    def _find_least(self, seconds: Iterable[float]) -> float:
        """Return the least time that a worker has reported who does not lie; 0 stands for no report."""
        ordered = sorted(each for each in seconds if each)
        return ordered[min(self.count_liars(), len(ordered) - 1)] if ordered else 0.0

    def _find_grace(self) -> float:
        """Return the seconds that a called worker gets to end its step."""
        step_seconds = self._find_least(each.step_seconds for each in self._present.values())
        period = self.pace.period
        grace = max(min(1.0, _GRACE_SECONDS * period), step_seconds * max(_GRACE_STEPS, period / 2))
        if self._end_time is None:
            return grace
        # No later round takes a late update, so the last one waits for slow workers, too.
        slowest = self._find_credible(each.step_seconds for each in self._present.values())
        return max(grace, 1.0, 2 * slowest) + self._upload_seconds

    def _find_longest_wait(self) -> float:
        """Return the seconds for which a round waits after it has become due."""
        # The worker that a round has waited for longest has reported the time of the transfers alone.
        round_trip = self._find_least(each.delay for each in self._present.values())
        return self._patience + self._find_grace() + round_trip

    def _find_called_step(self, now: float) -> int:
        """Return the step of the last round for which the workers are called."""
        if self._patience:
            step = self._find_next_step()
            return step if step is not None and now >= self._find_due_time(step) + self._patience else 0
        step = self._find_credible(each.announced for each in self._present.values())
        if self.pace.shares_gradients:  # the workers that made a round due may be gone, and no step precedes its end
            step = max(step, self._lead)
        step = min(step, (self._method.steps or step + 1) - 1)
        return step - step % self.pace.period

    def _needs_call(self, standing: _Standing, call: Call) -> bool:
        if standing.has_ended or standing.is_called_to_end:
            return False
        # A worker that lacks one step sends its update after that step anyway.
        unasked = 0 if self.pace.shares_gradients else 1
        return call.is_final or (call.step > standing.called and call.step > standing.announced + unasked)

    def _has_finished(self, standing: _Standing) -> bool:
        """Return whether a worker has made the run's last step."""
        last = standing.last
        if last is None or not last.is_done:
            return False
        if last.ending != "usual":
            return last.ending == "run"
        clock = 0 if last.schedule is None else last.schedule.clock
        return max(standing.reached, clock) >= (self._method.steps or 0)

    def _end_regular_round(self, step: int, now: float) -> Round | None:
        if not self._has_quorum(step) or self.list_awaited():
            return None
        fragment = self._method.find_fragment(self.pace, step)
        ready = self._list_ready(step)
        grace = self._patience + self._find_grace()
        # Waiting for a worker with long steps would delay the others' results, and seldom bring its update.
        late = [worker for worker in self._present if worker not in ready]
        is_awaited = any(self._present[each].is_punctual and self._present[each].step_seconds <= grace for each in late)
        if is_awaited and now < self._find_due_time(step) + self._find_longest_wait():
            return None
        return self._end_round(step, [fragment], late, is_final=False, is_last=False)

    def _end_final_round(self, now: float) -> Round | None:
        ended = {worker for worker, each in self._present.items() if each.has_ended}
        senders = {worker for each in self._waiting.values() for worker in each}
        if len(ended | senders) < self._method.needed_updates:
            return None
        late = [worker for worker in self._present if worker not in ended]
        is_in_time = self._end_time is None or now < self._end_time + self._find_longest_wait()
        if self._method.takes_single_updates:
            unfinished = [worker for worker, each in self._present.items() if each.has_more]
            if unfinished and is_in_time:
                return self._end_late_round(now)
            late += unfinished
        if late and is_in_time:
            return None
        done = sum(each.last is not None and each.last.is_done for each in self._present.values())
        is_last = self._end_time is not None or (done > self.count_liars() and not self.expects_return)
        if not is_last and not senders:  # the workers are leaving, and the run waits for others
            return None
        return self._end_round(self._lead, range(self.pace.fragments), late, is_final=True, is_last=is_last)

    def _end_late_round(self, now: float) -> Round | None:
        """Take the late updates before the last round, so that their workers can send their last steps, too."""
        weights, speeds = self._compute_weights(self._waiting)
        contributions = {}
        for fragment, waiting in sorted(self._waiting.items()):
            late = {worker: waiting.pop(worker) for worker in sorted(waiting) if not waiting[worker].update.has_ended}
            if late:
                contributions[fragment] = late
        if not contributions:
            return None
        if self._end_time is not None:
            self._end_time = now  # their answers need time, too
        return Round(
            self.step, contributions, weights, scheduled=None, is_final=False, is_last=False, late=[], speeds=speeds
        )

    def _end_round(self, step: int, fragments: Iterable[int], late: list[int], is_final: bool, is_last: bool) -> Round:
        contributions = {each: dict(sorted(self._waiting.pop(each, {}).items())) for each in fragments}
        for worker in late:
            self._present[worker].is_punctual = False
        scheduled = None
        if step > self.step and step % self.pace.period == 0:
            scheduled = self._method.find_fragment(self.pace, step)
        weights, speeds = self._compute_weights(contributions)
        self.step = step
        return Round(step, contributions, weights, scheduled, is_final, is_last, late, speeds)

    def _compute_weights(
        self, contributions: Mapping[int, Mapping[int, Contribution]]
    ) -> tuple[dict[int, float], dict[int, float]]:
        """Return the weights and speeds of all workers that train, also those whose updates are in other rounds."""
        if self.pace.shares_gradients:  # each change has all parties' steps
            senders = {worker for each in contributions.values() for worker in each if each[worker].change is not None}
            return {each: 1 / len(senders) for each in senders}, dict.fromkeys(senders, 1.0)
        efforts = {}
        for worker, standing in self._present.items():
            last = standing.last
            if last is not None and not last.has_ended and self._is_training(standing, last):
                efforts[worker] = Effort(last.speed, last.samples, last.processes)
        for of_fragment in contributions.values():
            for worker, each in of_fragment.items():
                if each.change is not None:
                    efforts[worker] = Effort(each.update.speed, each.update.samples, each.update.processes)
        if not efforts:
            return {}, {}
        efforts = dict(sorted(efforts.items()))
        weights = compute_weights(efforts, self._method.weighting, self._method.own_data)
        return weights, {worker: each.speed for worker, each in efforts.items()}

    def _is_training(self, standing: _Standing, last: Update) -> bool:
        """Return whether a worker's last update is as recent as its speed suggests; otherwise it may hang."""
        return (self.step - standing.reached - self.pace.cycle) * last.speed < 2

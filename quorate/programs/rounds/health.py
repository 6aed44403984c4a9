"""A server's watch over its workers: it leaves out the updates of faulty ones, and goes on without those that hang.

Bad numbers are taken for a fault of one process: it loses that update, and reloads the model. Only a malformed message
excludes the worker's invitation.
"""

from __future__ import annotations

from collections.abc import Mapping

from torch import Tensor

from quorate.programs.rounds.member import Member
from quorate.programs.rounds.messages import PARAMETERS, STATISTICS, Pace, sample_parameters
from quorate.programs.rounds.method import Method
from quorate.programs.rounds.outliers import Outliers, Size
from quorate.programs.rounds.record import Observer, Record
from quorate.programs.rounds.rule import Contribution, Round

STALL_SECONDS = 30.0
"""The least time without an update after which a worker is left behind."""
_MISSED_UPDATES = 4
_UNKNOWN_SECONDS = 300.0  # the same until any worker has reported the time of a step
_SLOWEST_LINK = 5000  # bytes in a second, at which a newcomer may still be downloading the model
_WHAT = {PARAMETERS: "a weight", STATISTICS: "a running statistic"}


class Health:
    """The faults and the progress of the processes that a server knows, by worker."""

    def __init__(self, method: Method, observer: Observer, members: Mapping[int, Member]) -> None:
        self._observer = observer
        self._members = members
        self._has_bounded_steps = method.has_bounded_steps
        self._model_bytes = sum(each.nbytes for each in method.templates.values())
        self.least_seconds = STALL_SECONDS
        ratio = None if method.is_robust else method.outlier_ratio
        self._outliers = {} if ratio is None else {part: Outliers(ratio) for part in _WHAT}

    def forget(self, worker: int) -> None:
        """Drop the history of a process that has been replaced."""
        for each in self._outliers.values():
            each.forget(worker)

    def count_fault(self, worker: int, why: str) -> None:
        """Leave out all updates that a worker sends until it has reloaded the model, which the next result asks for."""
        self._members[worker].faults += 1
        self._observer.note_problem(worker, "fault", f"{why}; that update is left out, and it reloads the model")

    def screen(self, round: Round, model: Mapping[str, Tensor], pace: Pace, is_continued: bool) -> Round:
        """Return a round without the changes of faulty workers; `is_continued`: earlier servers have had rounds."""
        round = self._drop_changes(round, {})
        found: dict[int, str] = {}
        for part, outliers in self._outliers.items():
            sizes = _measure_round(round, part, pace)
            if not sizes:
                continue
            fragments = pace.fragments if part == PARAMETERS else 1
            numbers = model[part] if part == STATISTICS else sample_parameters(model[part])
            largest = float(numbers.abs().max())
            floor = largest if part == STATISTICS else float(numbers.square().mean().sqrt())  # less can't ruin a model
            # The first changes may dwarf the initial weights.
            guess = largest if is_continued or round.step > 2 * pace.cycle else 0.0
            if not guess and self._has_bounded_steps and part == PARAMETERS:
                guess = max(largest, *(each.effort for each in sizes.values()))
            for worker, usual in outliers.find(sizes, floor, fragments, guess).items():
                why = f"has changed {_WHAT[part]} by {sizes[worker].largest:.3g}, where {usual:.3g} is usual"
                found.setdefault(worker, why)
        for worker, why in found.items():
            self.count_fault(worker, why)
        return self._drop_changes(round, found)

    def _drop_changes(self, round: Round, workers: Mapping[int, str]) -> Round:
        """Drop the changes of some workers, and those that any worker has sent before it knew of its fault."""

        def screen(worker: int, each: Contribution) -> Contribution:
            member = self._members[worker]
            is_tainted = member.hello.process == each.process and each.update.faults < member.faults
            return each._replace(change=None) if is_tainted or worker in workers else each

        contributions = {
            fragment: {worker: screen(worker, each) for worker, each in of_fragment.items()}
            for fragment, of_fragment in round.contributions.items()
        }
        return round._replace(contributions=contributions)

    def find_stalled(self, present: Mapping[int, Member], record: Record, now: float) -> list[int]:
        """Mark and name the workers that are connected, but have sent no update for too long; return the new ones."""
        slowest = max((each.step_seconds for each in present.values()), default=0.0)
        found = []
        for worker, member in present.items():
            if member.is_stalled:
                continue
            if not member.is_welcome or member.has_ended or member.is_sending or member.reached > record.step:
                member.heard = now  # it is not its turn
            elif now - member.heard > self._find_patience(member, slowest, record.pace):
                member.is_stalled = True
                text = f"is connected, but has sent no update for {now - member.heard:.0f} seconds"
                self._observer.note_problem(worker, "stalled", f"{text}; the run does not wait for it")
                found.append(worker)
        return found

    def _find_patience(self, member: Member, slowest: float, pace: Pace) -> float:
        step_seconds = member.step_seconds or slowest
        if not step_seconds:
            return _UNKNOWN_SECONDS + self._model_bytes / _SLOWEST_LINK
        transfer = member.delay if member.step_seconds else self._model_bytes / _SLOWEST_LINK
        return max(self.least_seconds, _MISSED_UPDATES * pace.period * step_seconds) + 2 * transfer


def _measure_round(round: Round, part: str, pace: Pace) -> dict[int, Size]:
    """Return the size of each worker's change of the parameters, or of the running statistics."""
    sizes: dict[int, Size] = {}
    for of_fragment in round.contributions.values():
        for worker, each in of_fragment.items():
            if each.change is not None and part in each.largest:
                size = Size(each.largest[part], each.update.rate * pace.boost * pace.cycle)
                sizes[worker] = max(size, sizes.get(worker, size))
    return sizes

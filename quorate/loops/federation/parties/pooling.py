"""Decides at the server whether a validation may be pooled, and which result each party gets.

A validation is decided once, and recorded before any party hears of it. So a party that sends it again, or that comes
to it later, gets the same result, provided that it holds the same weights.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from math import sqrt
from typing import Any, NamedTuple, Protocol

from quorate.core.messages import Message
from quorate.core.trees import Tree
from quorate.loops.federation.parties import terms
from quorate.loops.federation.parties.adder import Adder, Received, Sum
from quorate.loops.federation.parties.fingerprints import are_same_weights
from quorate.loops.federation.parties.noisy_validations import read_counts
from quorate.loops.federation.questions import Waiting
from quorate.loops.federation.trust_settings import FEWEST_SUMMED
from quorate.loops.parties import binned, noisy_counts, tallies
from quorate.loops.parties.metrics import NO_ROWS, OWN_MODELS
from quorate.programs.rounds.messages import InvalidMessage, Mean, Term
from quorate.programs.rounds.record import Record

_OTHER_WEIGHTS = "the parties have validated different weights; validate within `with loop.common():`"
_ELSEWHERE = (
    "another party has gone on without this validation; all must call `pool_metrics` at the same step, as they do after"
    " `quorate.split_work(loader)`"
)
_ALONE = "no other party has taken part in this validation"
_INTERRUPTED = "the server was interrupted, and the other parties may have got a result that is lost"
_ABSENT = "with masks, a validation needs all parties, since the change of its sums would show those of a missing one"
_OTHER_HOLDERS = (
    "with masks, the same parties must have held-out rows in each validation, since the change of the sums would show"
    " those of one party; give NaN for a metric that a party lacks, and not `samples=0`"
)
_TOO_FEW = f"with masks, at least {FEWEST_SUMMED} parties must have held-out rows"
_UNOPENED = "the parties' sum can't be read; the server's log says why"
_UNPAID = (
    "a party has no epsilon for this validation; from its first step on, a run has enough for one call of"
    " `pool_metrics` after each epoch, and for one more"
)
_OTHER_NOISE = "the parties' validations have different noise"
_MISSED = "the other parties have made this validation without this one, which does not have the weights they validated"
_LOST_BEST = "this party has joined late, and the server no longer has the best model that it has missed"

Group = Mapping[int, Received]


class Validation(NamedTuple):
    """What has become of a validation; `Term` and `Total` describe the fields.

    Args:
        version: That of its model; -1 if that is not the server's. `step` is the step under which the model is kept.
        goal: The metric of the best model, and whether it should be high.
        workers: Those whose rows are in the sums.
        reached: The generation and the step of the run at that time.
        best: The best value of the goal that a party has got before, perhaps from a server whose folder is lost.
    """

    version: int
    parties: int
    rows: int
    means: Mapping[str, Mean]
    goal: tuple[str, bool] | None
    place: tuple[int, int] | None = None
    problem: str = ""
    absent: int = 0
    fingerprint: tuple[float, ...] = ()
    tickets: tuple[int, ...] = ()
    workers: tuple[int, ...] = ()
    reached: tuple[int, int] = (0, 0)
    best: float | None = None
    step: int | None = None

    @property
    def values(self) -> dict[str, float]:
        """The metrics that have a pooled value."""
        return {name: each.value for name, each in self.means.items() if each.value is not None}


_UNKNOWN = Validation(
    -1, 0, 0, {}, None, problem="the server has no result of this validation, which this party has missed"
)


class Answer(NamedTuple):
    """The fields and the tensors of a `Total`."""

    fields: Mapping[str, Any]
    tensors: Mapping[str, Message] = {}


class Attendance(NamedTuple):
    """The parties that a validation lacks.

    Args:
        absent: The number of those that are gone, hang, or have ended their loops.
        are_elsewhere: Whether others have gone on.
    """

    absent: int
    are_elsewhere: bool


class Archive(Protocol):
    """The validations of a run."""

    record: Record

    def note_validation(self, validation: Validation) -> str:
        """Record a validation, and return what the parties are told of its model."""

    def list_validations(self) -> Sequence[Validation]:
        """Return all that are recorded, also by an earlier server, in their order."""

    def keeps_model(self, validation: Validation) -> bool:
        """Return whether `load_model` can return the model of a validation."""

    def load_model(self, validation: Validation) -> Tree:
        """Return the flat parts of that model."""


class Pooling:
    """Answers validations."""

    def __init__(self, archive: Archive, adder: Adder, has_masks: bool) -> None:
        self._archive = archive
        self._adder = adder
        self._has_masks = has_masks

    def _list_valid(self) -> list[Validation]:
        """Return the recorded validations, without those that an operator has taken the run back behind."""
        record = self._archive.record
        last_kept = -1 if record.returned_to is None else record.returned_to
        found = self._archive.list_validations()
        return [each for each in found if each.reached[0] == record.generation or each.reached[1] <= last_kept]

    def find(self, term: Term) -> Validation | None:
        """Return the validation that a term belongs to, if it has been decided, or the run has gone beyond it."""
        valid = self._list_valid()
        for each in reversed(valid):
            is_at_place = term.place is not None and each.place == term.place
            if is_at_place or term.ticket in each.tickets:
                return each
        is_passed = term.place is not None and any(each.place > term.place for each in valid if each.place)
        return _UNKNOWN if is_passed else None

    def find_at(self, time: int) -> Validation | None:
        """Return a validation at a time on the script's clock; one whose model is kept, if there is any."""
        found = [each for each in self._list_valid() if each.place is not None and each.place[0] == time]
        return max(reversed(found), key=self._archive.keeps_model, default=None)

    def _find_best(self, goal: tuple[str, bool] | None) -> float | None:
        if goal is None:
            return None
        name, maximizes = goal
        valid = self._list_valid()
        values = [each.values[name] for each in valid if name in each.values]
        values += [each.best for each in valid if each.goal == goal and each.best is not None]
        return (max if maximizes else min)(values, default=None)

    def repeat(self, term: Term, validation: Validation) -> Answer:
        """Return the answer to a term whose validation has been decided."""
        is_past = term.ticket not in validation.tickets
        note = "the model that the other parties have validated here" if is_past else "the parties' model"
        if is_past and not validation.problem:
            validation = validation._replace(problem=self._explain_no_repetition(term, validation))
        return self._describe(term, validation, note, is_past)

    def _explain_no_repetition(self, term: Term, validation: Validation) -> str:
        """Return why a latecomer can't get a result; "" if it can."""
        has_same_weights = are_same_weights(term.fingerprint, validation.fingerprint)
        if not validation.fingerprint:  # which a run folder of 0.8 lacks
            has_same_weights = term.version == validation.version >= 0
        if not has_same_weights:
            return _MISSED
        # Its script may save this model as its best one, and must then get the chance to save the really best one.
        goal = _read_goal(term)
        best = self._find_best(goal)
        if goal is None or best is None or best in (term.best, validation.values.get(goal[0])):
            return ""
        sources = [each for each in self._list_valid() if each.values.get(goal[0]) == best]
        return "" if any(map(self._archive.keeps_model, sources)) else _LOST_BEST

    def _describe(self, term: Term, validation: Validation, note: str, is_past: bool = False) -> Answer:
        fields: dict[str, Any] = {"is_past": is_past, "best": self._find_best(_read_goal(term))}
        if validation.problem:
            return Answer(fields | {"problem": validation.problem, "are_apart": validation.problem == _OTHER_WEIGHTS})
        fields |= {name: getattr(validation, name) for name in ("parties", "rows", "means", "absent")}
        return Answer(fields | {"note": note})

    def pool(self, group: Group, attendance: Attendance, has_lost_party: Callable[[], bool]) -> Waiting[Answer]:
        """Decide and record the validation of some terms that have the same form.

        Args:
            has_lost_party: Returns whether one of their workers has left meanwhile.
        """
        found = [each.term for each in group.values()]
        term = next((each for each in found if each.name), found[0])
        goal = _read_goal(term)
        record = self._archive.record
        known = [each.best for each in found if each.best is not None and _read_goal(each) == goal]
        validation = Validation(
            version=max(each.version for each in found),
            parties=0,
            rows=0,
            means={},
            goal=goal,
            place=term.place,
            absent=attendance.absent,
            fingerprint=term.fingerprint,
            tickets=tuple(each.ticket for each in found),
            reached=(record.generation, record.step),
            best=(max if term.maximizes else min)(known, default=None),
        )
        problem = self._find_problem(found, attendance)
        if term.noise is not None and not term.stage and not problem:
            return Answer({"repeats": True, "wants_counts": True})
        summed = problem or (yield from self._add(group))
        if summed == _UNOPENED and has_lost_party():  # for which the others wait again
            return Answer({"repeats": True})
        if isinstance(summed, str):
            validation = validation._replace(problem=summed)
        elif term.noise is not None:
            validation = _read_noisy_sum(term, summed, validation)
        elif term.stage < binned.find_last_stage(term.forms):
            counts = summed.numbers[tallies.count_words(len(term.names)) :].long()
            return Answer({"repeats": True}, {terms.NUMBERS: (counts,)})
        else:
            validation = self._read_sum(group, summed, validation)
        if validation.problem:
            validation = validation._replace(version=-1)
        note = self._archive.note_validation(validation)
        return self._describe(term, validation, note)

    def _find_problem(self, found: Sequence[Term], attendance: Attendance) -> str:
        if self._has_masks and attendance.absent:
            return _ABSENT
        if len(found) == 1 and attendance.absent:
            return _ALONE
        if not all(each.fingerprint for each in found):
            return OWN_MODELS
        if not all(are_same_weights(each.fingerprint, found[0].fingerprint) for each in found):
            return _OTHER_WEIGHTS
        if attendance.are_elsewhere:
            return _ELSEWHERE
        if attendance.absent and any(each.is_repeated for each in found):
            return _INTERRUPTED
        if any(each.is_fault for each in found):
            return _UNPAID
        if len({(each.noise, each.deviation) for each in found}) > 1:
            return _OTHER_NOISE
        return ""

    def _add(self, group: Group) -> Waiting[Sum | str]:
        """Return the sum of the parties that have held-out rows, or why there is none."""
        holders: Collection[int] | None = _list_holders(group)
        if not holders:
            return NO_ROWS
        # With noise, the change of a sum shows no party, and each one has paid to be in it.
        if self._has_masks and next(iter(group.values())).term.noise is None:
            if len(holders) < FEWEST_SUMMED:
                return _TOO_FEW
            holders = self._choose_holders(holders, group.keys())
            if holders is None:
                return _OTHER_HOLDERS
        found = yield from self._adder.add({each: group[each] for each in holders}, needs_all=self._has_masks)
        return found or _UNOPENED

    def _read_sum(self, group: Group, found: Sum, validation: Validation) -> Validation:
        term = group[found.workers[0]].term
        parties = len(found.workers)
        length = tallies.count_words(len(term.names))
        try:
            rows, means = tallies.decode(found.numbers[:length], parties, needs_all=self._has_masks)
            counted = binned.compute_metrics(term.forms, found.numbers[length:], rows, parties)
        except InvalidMessage as error:
            return validation._replace(problem=f"a party has sent {error.problem}")
        return validation._replace(
            parties=parties,
            rows=rows,
            means=dict(zip(term.names, means, strict=True)) | counted,
            absent=validation.absent + len(_list_holders(group)) - parties,
            workers=tuple(found.workers),
        )

    def _choose_holders(self, holders: Collection[int], present: Collection[int]) -> Collection[int] | None:
        """Return the parties for a masked sum that differs from no earlier one by a party; None if there are none."""
        earlier = next((each.workers for each in reversed(self._archive.list_validations()) if each.workers), None)
        if earlier is None:
            return holders
        if set(earlier) <= set(holders):  # further parties have joined since
            return earlier
        # A party that restarts with a shared secret gets another number.
        has_lost_rows = any(each in present and each not in holders for each in earlier)
        return holders if len(holders) == len(earlier) and not has_lost_rows else None


def _read_noisy_sum(term: Term, found: Sum, validation: Validation) -> Validation:
    parties = len(found.workers)
    counts = read_counts(found.numbers, term)
    rows, means = noisy_counts.compute_metrics(term.forms, counts, term.deviation * sqrt(parties), parties)
    return validation._replace(parties=parties, rows=rows, means=means, workers=tuple(found.workers))


def _list_holders(group: Group) -> list[int]:
    return [worker for worker, each in group.items() if each.term.numbers]


def _read_goal(term: Term) -> tuple[str, bool] | None:
    return (term.name, term.maximizes) if term.name else None

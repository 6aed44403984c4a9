"""Decides when the server answers the parties' terms, and for whom it waits until then."""

from __future__ import annotations

import secrets
from collections import Counter, deque
from collections.abc import Callable, Collection, Mapping
from math import inf
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor

from quorate.core.messages import Message
from quorate.loops._federation.parties import terms
from quorate.loops._federation.parties.adder import Adder, Received, Sum
from quorate.loops._federation.questions import Tensors, Waiting
from quorate.loops._parties import codes
from quorate.programs._rounds.member import Member
from quorate.programs._rounds.messages import MOST_COUNTS, MOST_PARTS, InvalidMessage, Packet, Term, Total
from quorate.programs._rounds.method import Method
from quorate.programs._rounds.record import Record

_RETURN_SECONDS = 30.0  # for which the others wait for a party whose connection has ended, before they lack its data
_LONGEST_GAP = 64  # steps without a round; a run that loses its quorum loses these
_SHORTEST_GAP = 8
_STEPS_PER_ROUND = 50  # times the seconds of a round's upload; with the download, rounds then take 4 % of the time
_MOST_OPTIMIZERS = 64
_OF_STEPS = ("roll", "step")
_MISSED = "the model that the others have validated here, before this party came"
_UNKNOWN = "this party has joined late, and the server does not have the others' result of this validation"
_OTHER_STEPS = "its steps differ from those of the other parties, in their optimizers or parameter groups"

Group = dict[int, Received]


class Validation(NamedTuple):
    """A pooled validation.

    Args:
        version: That of its model; -1 if the parties have validated their own.
        goal: The metric of the best model, and whether it should be high.
        place: See `Term`.
    """

    version: int
    parties: int
    rows: int
    values: Mapping[str, float]
    goal: tuple[str, bool] | None
    place: tuple[int, int] | None = None


class Host(Protocol):
    """What the meetings need of their server."""

    record: Record

    @property
    def has_open_round(self) -> bool:
        """Whether the model is about to change."""

    @property
    def lacks_updates(self) -> bool:
        """Whether a round is due that too few workers have reached."""

    def keep_model(self) -> None:
        """Keep the present model, which parties may validate."""

    def note_validation(self, validation: Validation) -> str:
        """Record a validation, and return what the parties are told of its model."""

    def find_validation(self, place: tuple[int, int]) -> Validation | None:
        """Return the last validation that was recorded at a place, also by an earlier server."""


class Meetings:
    """The terms that wait. One of each worker is up for a sum, and only the further parts of its step may follow it.

    Args:
        present: The connected workers.
        send: Takes a worker and its packet.
    """

    def __init__(
        self,
        host: Host,
        method: Method,
        adder: Adder,
        present: Mapping[int, Member],
        send: Callable[[int, Packet], None],
    ) -> None:
        self._host = host
        self._method = method
        self._adder = adder
        self._present = present
        self._send = send
        self.waiting: Group = {}
        self._summed: Group = {}
        self._following: dict[int, deque[Received]] = {}
        self._task: Waiting[None] | None = None
        self.roll: set[int] = set()
        self._roll_number = 0
        self._left: dict[int, float] = {}  # when the connections of the roll's workers have ended
        self._residuals: dict[tuple[str, int], Tensor] = {}
        self._validated: set[tuple[int, int]] = set()  # places, since the run has had its present model
        self._needs_round = False
        self._round = (-inf, 0.0)  # the end of the last one, and its seconds
        self._round_called: float | None = None
        self.patience = inf
        """The seconds after which a count or a validation goes on without a worker."""
        self.awaited: list[int] = []
        """The workers for which terms wait."""
        self.are_alike = False
        """Whether all parties of the last step have found their data alike."""
        self.gain = 1.0

    @property
    def held(self) -> Collection[int]:
        """The workers that wait for a total."""
        return self.waiting.keys() | self._summed.keys()

    def receive(self, worker: int, term: Term, tensors: Tensors, time: float) -> None:
        """Take a term, or raise `InvalidMessage`."""
        if term.topic == "pool" and term.numbers != 1 + len(term.names):
            raise InvalidMessage("a validation whose numbers don't match its names")
        if term.topic == "count" and not 0 < term.numbers < MOST_COUNTS:
            raise InvalidMessage(f"a count of {term.numbers} numbers")
        received = Received(term, self._adder.read(worker, term, tensors), time)
        if not term.part:  # the worker has given up any earlier term
            self._drop_terms(worker)
        following = self._following.setdefault(worker, deque())
        if len(following) == MOST_PARTS:
            raise InvalidMessage(f"more than {MOST_PARTS} parts of a step")
        following.append(received)
        self._move_up()

    def _move_up(self) -> None:
        """Put up the next term of each worker whose last one has been answered."""
        for worker, following in self._following.items():
            if following and worker not in self.held:
                self.waiting[worker] = following.popleft()

    def _drop_terms(self, worker: int) -> None:
        self.waiting.pop(worker, None)
        self._summed.pop(worker, None)
        self._following.pop(worker, None)

    def leave(self, worker: int, now: float) -> None:
        """Drop the terms of a worker whose connection has ended."""
        self._drop_terms(worker)
        if worker in self.roll:
            self._left.setdefault(worker, now)

    def dismiss(self, worker: int) -> None:
        """Expect no further gradients of a worker."""
        self.roll.discard(worker)

    def end_roll(self) -> None:
        """Forget the roll, since the model is replaced, or the parties take local steps."""
        self.roll = set()
        self._roll_number = 0
        self.are_alike = False

    def forget_validations(self) -> None:
        """Let the parties validate at all places again, since the model is replaced."""
        self._validated.clear()

    def note_round(self, now: float) -> None:
        """Learn that a round has ended; one that was called here also shows how long the changes take to arrive."""
        seconds = self._round[1] if self._round_called is None else now - self._round_called
        self._round = (now, seconds)
        self._round_called = None

    def advance(self, now: float) -> None:
        """Send the totals that are due."""
        while True:
            self._task = self._task or self._choose_task(now)
            if self._task is None:
                return
            try:
                next(self._task)
            except StopIteration:
                self._task = None
                self._summed = {}
            else:
                return

    # Choosing.

    @property
    def _shares_gradients(self) -> bool:
        record = self._host.record
        return record.pace.shares_gradients and not record.is_over

    def _select(self, *topics: str) -> Group:
        return {worker: each for worker, each in self.waiting.items() if each.term.topic in topics}

    def _take(self, group: Group) -> Group:
        for worker in group:
            del self.waiting[worker]
        self._summed = dict(group)
        return group

    def _choose_task(self, now: float) -> Waiting[None] | None:
        self.awaited = []
        self._move_up()
        if not self.waiting:
            return None
        self._answer_at_once()
        for topic, answer in (("count", self._count), ("pause", self._pause), ("pool", self._pool)):
            group = self._select(topic)
            if not group or (topic == "pause" and self._awaits_round(group)):
                continue
            oldest = min(group.values(), key=lambda each: each.time)
            if topic != "pause":
                kind = terms.describe_sum(oldest.term)
                group = {worker: each for worker, each in group.items() if terms.describe_sum(each.term) == kind}
            awaited = self._list_awaited(oldest.term, len(group))
            if not awaited or now > oldest.time + self.patience:
                return answer(self._take(group))
            self.awaited += awaited
        return self._choose_step_task(now)

    def _awaits_round(self, paused: Group) -> bool:
        """Return whether a pause begins only after the open round.

        A round that needs further local steps of the paused workers can't end before the pause does.
        """
        are_enough = len(paused) >= self._method.needed_updates
        needs_paused = self._host.lacks_updates and are_enough and not self._shares_gradients
        return self._host.has_open_round and not needs_paused

    def _answer_at_once(self) -> None:
        counts = self._host.record.counts
        for worker, (term, tensors, _) in list(self.waiting.items()):
            if term.topic in _OF_STEPS:
                if not self._shares_gradients:  # which the worker learns from a result
                    self._drop_terms(worker)
                continue
            if term.topic == "recall" or (term.topic == "pool" and term.place in self._validated):
                self._recall(self._take({worker: self.waiting[worker]}), term)
                continue
            committee = self._adder.find_committee() if term.numbers else None
            if term.topic == "count" and term.name in counts:
                parties, *numbers = counts[term.name]
                sums = torch.tensor(numbers, dtype=torch.float64, device="cpu")
                self._answer(self._take({worker: self.waiting[worker]}), {terms.NUMBERS: (sums,)}, parties=int(parties))
            elif committee is not None and (term.committee != committee.number or not tensors):
                self._answer(self._take({worker: self.waiting[worker]}), {}, repeats=True)

    def _list_active(self) -> list[int]:
        """Return the workers whose scripts may send another term."""
        is_over = self._host.record.is_over
        return [
            worker
            for worker, each in self._present.items()
            if each.is_welcome and not (each.is_stalled or each.is_leaving) and (is_over or not each.has_ended)
        ]

    def _list_awaited(self, term: Term, count: int) -> list[int]:
        """Return the workers that may still come to the place of a term, of which some have arrived."""
        others = [each for each in self._list_active() if each not in self.waiting]
        if term.topic == "count" and not self._host.record.counts:  # the first one, which must have all parties
            lacking = self._method.workers - count - len(others)
            absent = [each for each in self._host.record.workers if each not in self._present]
            return others + absent[: max(0, lacking)]
        if self._host.record.is_over:
            return others if term.topic == "pool" else []
        if self._shares_gradients:  # nobody can take a step meanwhile, so the model stays as it is
            return [] if term.topic == "pause" else [each for each in others if each in self.roll or not self.roll]
        pace = self._host.record.pace
        slack = pace.cycle * max(1.0, pace.boost)
        return [each for each in others if self._present[each].position <= max(term.step, term.clock) + slack]

    def _choose_step_task(self, now: float) -> Waiting[None] | None:
        group = self._select(*_OF_STEPS)
        if not group:
            return None
        active = self._list_active()
        self._left = {worker: time for worker, time in self._left.items() if worker not in self._present}
        absent = [each for each in self.roll if each not in self._present]
        awaited = [each for each in active if each not in group and (each in self.roll or not self.roll)]
        if len(group) + len(awaited) < self._method.needed_updates:
            self.awaited += absent + [each for each in self._present if each not in group and each in self.roll]
            return None
        awaited += [each for each in absent if now < self._left.get(each, -inf) + _RETURN_SECONDS]
        self.awaited += awaited
        if awaited or self._host.has_open_round:
            return None
        steps = self._select("step")
        if not steps:
            return self._call_roll(self._take(group))
        return self._add_step(self._take(steps), has_newcomer=len(steps) < len(group), now=now)

    # Answering.

    def _answer(self, group: Group, tensors: Mapping[str, Message], **fields: Any) -> None:
        """Send a total to those workers of a group that still wait for it."""
        committee = self._adder.find_committee()
        for worker, each in group.items():
            if self._summed.get(worker) is not each:
                continue
            del self._summed[worker]
            own = dict(tensors)
            if committee is not None and committee.number != each.term.committee:
                own[terms.HOLDERS] = (committee.announce(),)
            total = Total(sequence=each.term.sequence, committee=0 if committee is None else committee.number, **fields)
            self._send(worker, Packet(total, own))

    def _count(self, group: Group) -> Waiting[None]:
        found = yield from self._adder.add(group)
        if found is None:
            self._answer(group, {})
            return
        counts = self._host.record.counts
        if len(counts) < MOST_COUNTS:
            counts[next(iter(group.values())).term.name] = (len(found.workers), *found.numbers.tolist())
        self._answer(group, {terms.NUMBERS: (found.numbers,)}, parties=len(found.workers))

    def _recall(self, group: Group, term: Term) -> None:
        """Give a latecomer the result that the others have got, so that its early stopping decides as theirs."""
        found = None if term.place is None else self._host.find_validation(term.place)
        if found is None or found.values.keys() != set(term.names):
            self._answer(group, {}, note=_UNKNOWN)
            return
        numbers = [found.rows, *(found.rows * found.values[name] for name in term.names)]
        sums = torch.tensor(numbers, dtype=torch.float64, device="cpu")
        self._answer(group, {terms.NUMBERS: (sums,)}, parties=found.parties, note=_MISSED)

    def _pause(self, group: Group) -> Waiting[None]:
        self._host.keep_model()
        self._answer(group, {})
        yield from ()

    def _pool(self, group: Group) -> Waiting[None]:
        found = yield from self._adder.add(group)
        if found is None:
            note = f"only {len(group)} of the parties have validated this model, which is too few for a masked sum"
            self._answer(group, {}, note=note)
            return
        term = next(iter(group.values())).term
        rows, *sums = found.numbers.tolist()
        values = {name: each / rows for name, each in zip(term.names, sums, strict=True)} if rows > 0.5 else {}
        goal = (term.name, term.maximizes) if term.name in values else None
        validation = Validation(term.version, len(found.workers), round(rows), values, goal, term.place)
        note = self._host.note_validation(validation)
        # A minority that is ahead of the others must not take their validation's place.
        if term.place is not None and 2 * len(group) >= len(self._list_active()):
            self._validated.add(term.place)
        self._answer(group, {terms.NUMBERS: (found.numbers,)}, parties=len(found.workers), note=note)

    def _describe_place(self, group: Group) -> dict[str, Any]:
        """Return the step and the clock of the parties that are furthest."""
        return {name: max(getattr(each.term, name) for each in group.values()) for name in ("step", "clock")}

    def _call_roll(self, group: Group) -> Waiting[None]:
        place = self._describe_place(group)
        self._needs_round = place["step"] > self._host.record.step  # a newcomer lacks the steps since the last one
        self.roll = set(group)
        self._roll_number = secrets.randbits(50) + 1
        self._residuals.clear()
        self._answer(group, {}, roll=self._roll_number, parties=len(group), **place)
        yield from ()

    def _add_step(self, group: Group, has_newcomer: bool, now: float) -> Waiting[None]:
        place = self._describe_place(group)
        # A party that the others have left behind still has the roll's number, but has missed totals.
        current = {w: each for w, each in group.items() if w in self.roll and each.term.roll == self._roll_number}
        kinds = Counter(terms.describe_sum(each.term) for each in current.values())
        usual = max(kinds, key=kinds.__getitem__, default=None)
        alike = {worker: each for worker, each in current.items() if terms.describe_sum(each.term) == usual}
        self._answer({w: each for w, each in current.items() if w not in alike}, {}, calls_roll=True, note=_OTHER_STEPS)
        self._answer({w: each for w, each in group.items() if w not in current}, {}, calls_roll=True)
        if not alike:
            return
        self.roll = alike.keys() | (self.roll & self.waiting.keys())
        faults = [each.term for each in alike.values() if each.term.is_fault]
        has_overflow = any(each.is_scaled for each in faults)
        has_quorum = len(alike) >= self._method.needed_updates
        found = None
        if has_quorum and not has_overflow:
            found = yield from self._adder.add(alike)
        self.are_alike = all(each.term.are_alike for each in alike.values())
        self.gain = next(iter(alike.values())).term.gain
        calls_roll = has_newcomer or len(alike) < len(group)
        is_urgent = calls_roll or self.are_alike or self._needs_round or (bool(faults) and not has_overflow)
        is_due = has_quorum and (is_urgent or self._is_round_due(place["step"] + 1, now))
        if is_due:
            self._needs_round = False
            self._round_called = now
        fields = {"calls_roll": calls_roll, "calls_round": is_due, "has_overflow": has_overflow, **place}
        if found is None:
            self._answer(alike, {}, **fields)
        else:
            term = next(iter(alike.values())).term
            self._answer(alike, self._encode(term, found), parties=len(found.workers), **fields)

    def _is_round_due(self, step: int, now: float) -> bool:
        gap = step - self._host.record.step
        ended, seconds = self._round
        return gap >= _LONGEST_GAP or (gap >= _SHORTEST_GAP and now - ended >= _STEPS_PER_ROUND * seconds)

    def _encode(self, term: Term, found: Sum) -> dict[str, Message]:
        """Return the tensors of a step's total; what rounding leaves out goes with the next one."""
        tensors: dict[str, Message] = {terms.NUMBERS: (found.numbers.float(),)}
        if found.values is None:
            return tensors
        values = found.values
        name = (term.name, term.part)
        if name in self._residuals and self._residuals[name].shape == values.shape:
            values += self._residuals[name]
        tensors[terms.VALUES] = codes.take(
            values, codes.choose_spacing(codes.measure(values), term.parts * len(values))
        )
        if name in self._residuals or len(self._residuals) < _MOST_OPTIMIZERS * MOST_PARTS:
            self._residuals[name] = values
        return tensors

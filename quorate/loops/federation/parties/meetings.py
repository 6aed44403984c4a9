"""Decides when the server answers the parties' terms, and for whom it waits until then."""

from __future__ import annotations

import secrets
from collections import Counter, deque
from collections.abc import Callable, Collection, Mapping
from math import inf
from typing import Any, Protocol

import torch
from torch import Tensor

from quorate.core.messages import Message
from quorate.core.trees import Tree, leaf
from quorate.exchange.coded.buckets import LEAST_BITS
from quorate.exchange.coded.messages import Owner
from quorate.loops.federation.parties import coded, terms
from quorate.loops.federation.parties.adder import Adder, Received, Sum
from quorate.loops.federation.parties.division import DivisionWatch
from quorate.loops.federation.parties.pooling import Archive, Attendance, Pooling
from quorate.loops.federation.questions import Tensors, Waiting
from quorate.loops.parties.metrics import OTHER_FORMS
from quorate.loops.step import codes
from quorate.programs.rounds.member import Member
from quorate.programs.rounds.messages import (
    MOST_COUNTS,
    MOST_PARTS,
    MOST_VALUES,
    Coded,
    InvalidMessage,
    Packet,
    Term,
    Total,
)
from quorate.programs.rounds.method import Method

_RETURN_SECONDS = 30.0  # for which the others wait for a party whose connection has ended, before they lack its data
_LONGEST_GAP = 64  # steps without a round; a run that loses its quorum loses these
_SHORTEST_GAP = 8
_STEPS_PER_ROUND = 50  # times the seconds of a round's upload; with the download, rounds then take 4 % of the time
_MOST_OPTIMIZERS = 64
_OF_STEPS = ("roll", "step")
_OTHER_STEPS = "its steps differ from those of the other parties, in their optimizers or parameter groups"

Group = dict[int, Received]


class Host(Archive, Protocol):
    """What the meetings need of their server."""

    @property
    def has_open_round(self) -> bool:
        """Whether the model is about to change."""

    @property
    def lacks_updates(self) -> bool:
        """Whether a round is due that too few workers have reached."""

    @property
    def is_about_to_divide(self) -> bool:
        """Whether a worker's wish to divide the steps will change the pace."""

    @property
    def lacks_paid_steps(self) -> bool:
        """Whether the server is about to take a party's weights."""

    def has_missed_round(self, worker: int) -> bool:
        """Return whether a worker will join no further round before its loop ends, though another has reached one."""

    def list_known(self) -> Collection[int]:
        """Return the workers that have taken part in the run."""

    def list_names(self) -> tuple[str, ...]:
        """Return the names of the connected workers."""

    def list_finished(self) -> Collection[int]:
        """Return those of them whose loops have ended."""

    def choose_model(self, worker: int, time: int | None) -> tuple[int, Tree] | None:
        """Keep the model that all parties validate at a time; return it with its version, unless a worker has it."""


class Meetings:
    """The terms that wait. One of each worker is up for a sum, and only the further parts of its step may follow it.

    Args:
        present: The connected workers.
        send: Takes a worker and its packet.
        bits: Those of coded gradients, if the settings fix them.
    """

    def __init__(
        self,
        host: Host,
        method: Method,
        adder: Adder,
        present: Mapping[int, Member],
        send: Callable[[int, Packet], None],
        now: float,
        bits: int | None = None,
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
        self._owners: dict[tuple[str, int], tuple[Coded, Owner]] = {}  # each with the format of its last mean
        self._has_masks = bool(method.summed)
        self._bits = bits  # of the roll
        self._chooses_bits = bits is None and not self._has_masks
        self.division = DivisionWatch(bits or LEAST_BITS, self._chooses_bits)
        """Judges the roll's steps while the pace `divides`."""
        self._pooling = Pooling(host, adder, self._has_masks)
        self._positions: dict[int, tuple[int, int]] = {}  # of each worker's last term
        self._last_loss = now  # when a connection has last ended, also with an earlier server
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

    @property
    def has_validation(self) -> bool:
        """Whether a party waits for a pooled result."""
        return bool(self._select("tally"))

    def receive(self, worker: int, term: Term, tensors: Tensors, time: float) -> None:
        """Take a term, or raise `InvalidMessage`."""
        if term.topic == "count" and not terms.is_at_end(term) and not 0 < term.numbers < MOST_COUNTS - len(term.bids):
            raise InvalidMessage(f"a count of {term.numbers} numbers")
        received = Received(term, self._adder.read(worker, term, tensors), time)
        if term.position is not None:
            self._positions[worker] = term.position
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
        self._positions.pop(worker, None)
        self._last_loss = now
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
        self.division.obstacle = ""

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
        for choose in (self._choose_count, self._choose_pause, self._choose_validation, self._choose_step_task):
            if (task := choose(now)) is not None:
                return task
        return None

    def _waits(self, group: Group, awaited: list[int], now: float, needs_absent: bool = False) -> bool:
        """Return whether a group has to wait for some present workers, or for the parties that are absent."""
        if now > min(each.time for each in group.values()) + self.patience:
            return False
        self.awaited += awaited
        if needs_absent:
            self.awaited += [each for each in self._host.list_known() if each not in self._list_active()]
        return bool(awaited) or needs_absent

    def _count_absent(self, present: Collection[int]) -> int:
        """Return how many of the run's parties some workers lack."""
        counted = self._host.record.counts.get("rows")
        return max(0, (self._method.workers if counted is None else round(counted[0])) - len(present))

    def _choose_count(self, now: float) -> Waiting[None] | None:
        counts = self._select("count")
        group = _select_like_oldest({worker: each for worker, each in counts.items() if not terms.is_at_end(each.term)})
        if not group:
            return self._choose_sum_at_end(counts, now) if counts else None
        if not self._method.own_data:
            return self._choose_comparison(group, now)
        awaited = self._list_awaited(next(iter(group.values())).term, len(group))
        # Counts of different parties would show the size of the one by which they differ.
        lacks_party = self._has_masks and self._count_absent({*group, *self._list_active()}) > 0
        if self._waits(group, awaited, now, lacks_party and not self._host.record.is_over):
            return None
        if lacks_party or (self._has_masks and awaited):
            return self._reply(self._take(group))
        return self._count(self._take(group))

    def _choose_comparison(self, group: Group, now: float) -> Waiting[None] | None:
        """Count with the workers that are still before their first step; a run that has gone on is not held up."""
        if self._host.record.step:
            return self._reply(self._take(group))
        others = [each for each in self._list_active() if each not in self.waiting]
        if self._waits(group, [each for each in others if self._present[each].received is None], now):
            return None
        return self._count(self._take(group))

    def _choose_sum_at_end(self, waiting: Group, now: float) -> Waiting[None] | None:
        """Add up the terms with the first name, once each worker has sent one or has left."""
        name = min(each.term.name for each in waiting.values())
        group = {worker: each for worker, each in sorted(waiting.items()) if each.term.name == name}
        is_in_time = all(now < each.time + self._present[worker].hello.patience for worker, each in group.items())
        if is_in_time and any(each not in self.waiting for each in self._list_active()):
            return None
        return self._add_at_end(self._take(group))

    def _choose_pause(self, now: float) -> Waiting[None] | None:
        group = self._select("pause")
        if not group or self._awaits_round(group):
            return None
        oldest = min(group.values(), key=lambda each: each.time)
        if self._waits(group, self._list_awaited(oldest.term, len(group)), now):
            return None
        return self._pause(self._take(group))

    def _choose_validation(self, now: float) -> Waiting[None] | None:
        waiting = self._select("tally")
        if not waiting:
            return None
        term = min((each.term for each in waiting.values()), key=lambda each: each.place or (-1, 0))
        group = {worker: each for worker, each in waiting.items() if each.term.place == term.place}
        if (task := self._skip_steps(group) or self._agree_on_form(group)) is not None:
            return task
        outside = [each for each in self._list_active() if each not in group]
        silent = [each for each in outside if self._is_silent(each, term.place)]
        awaited = [each for each in self._list_coming(term, outside) if each not in silent]
        gone = self._count_absent({*group, *outside, *self._host.list_finished()})
        # With masks, there is no result without an absent party, so it is worth a longer wait.
        may_return = now < self._last_loss + (self.patience if self._has_masks else _RETURN_SECONDS)
        if self._waits(group, awaited, now, gone > 0 and may_return and not self._host.record.is_over):
            return None
        are_elsewhere = any(each not in (*silent, *awaited) for each in outside)
        absent = self._count_absent({*group, *outside} - set(awaited))
        if not self._has_masks:  # the parties are told of all rows that are missing
            absent += len(outside) - len(awaited)
        return self._pool(self._take(group), Attendance(absent, are_elsewhere))

    def _list_coming(self, term: Term, outside: Collection[int]) -> list[int]:
        """Return those of some workers that may still come to the validation of a term."""
        if term.place is None:
            coming = [*self._list_awaited(term, 0), *self._select("count", "pause")]
            return [each for each in outside if each in coming]
        # The steps of a latecomer say nothing of how far its script is, but its terms do.
        stepping = self._select(*_OF_STEPS)
        return [each for each in outside if self._positions.get(each, (0, 0)) <= term.place and each not in stepping]

    def _is_silent(self, worker: int, place: tuple[int, int] | None) -> bool:
        """Return whether a worker has no part in a validation, since it has Opacus or does not call `pool_metrics`."""
        own = self.waiting.get(worker)
        is_at_next_step = own is not None and own.term.topic in _OF_STEPS and own.term.position == place
        return self._present[worker].hello.withholds_metrics or (place is not None and is_at_next_step)

    def _skip_steps(self, validating: Group) -> Waiting[None] | None:
        """Let the parties that have not reached a validation get there without updates, since the others wait."""
        time = _find_furthest(validating)
        behind = {}
        for worker, each in self._select(*_OF_STEPS).items():
            if each.term.position is not None and each.term.position[0] < time:
                behind[worker] = each
        return self._reply(self._take(behind), is_skipped=True, clock=time - 1) if behind else None

    def _agree_on_form(self, group: Group) -> Waiting[None] | None:
        """Ask for terms again until those of a validation have the same metrics in the same form."""
        names = tuple(sorted({name for each in group.values() for name in each.term.names}))
        forms = {each.term.forms for each in group.values()}
        if len(forms) > 1:
            return self._reply(self._take(group), problem=OTHER_FORMS)
        if len(names) + sum(map(len, forms)) > MOST_VALUES:
            return self._reply(self._take(group), problem=f"the parties have more than {MOST_VALUES} different metrics")
        if len({(each.term.stage, each.term.edges) for each in group.values()}) > 1:  # as after a restart
            ahead = {worker: each for worker, each in group.items() if each.term.stage}
            return self._reply(self._take(ahead), repeats=True)
        lacking = {worker: each for worker, each in group.items() if each.term.names != names}
        return self._reply(self._take(lacking), repeats=True, names=names) if lacking else None

    def _awaits_round(self, paused: Group) -> bool:
        """Return whether a pause begins only after the open round.

        A round that needs further local steps of the paused workers can't end before the pause does.
        """
        if self._shares_gradients and any(map(self._host.has_missed_round, paused)):
            return False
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
            if term.topic == "divide":
                if not self._host.is_about_to_divide:
                    self._answer(self._take({worker: self.waiting[worker]}), {})
                continue
            if self._answer_from_record(worker, term):
                continue
            committee = self._adder.find_committee() if term.numbers else None
            if term.topic == "count" and term.name in counts:
                parties, *numbers = counts[term.name]
                sums = torch.tensor(numbers, dtype=torch.float64, device="cpu")
                self._answer(self._take({worker: self.waiting[worker]}), {terms.NUMBERS: (sums,)}, parties=int(parties))
            elif committee is not None and (term.committee != committee.number or not tensors):
                self._answer(self._take({worker: self.waiting[worker]}), {}, repeats=True)

    def _answer_from_record(self, worker: int, term: Term) -> bool:
        """Answer a term for a validation that has been decided; return whether it was one."""
        if term.topic == "pause":
            found = None if term.place is None else self._pooling.find_at(term.place[0])
            if found is None:
                return False
            model = _pack_model(self._host.load_model(found)) if self._host.keeps_model(found) else {}
            version = found.version if model else -1
            self._answer(self._take({worker: self.waiting[worker]}), model, version=version, is_past=True)
            return True
        found = None if term.topic == "count" else self._pooling.find(term)
        if found is None:
            return False
        answer = self._pooling.repeat(term, found)
        self._answer(self._take({worker: self.waiting[worker]}), answer.tensors, **answer.fields)
        return True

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
            return others if term.topic == "tally" else []
        if self._shares_gradients:  # nobody can take a step meanwhile, so the model stays as it is
            if term.topic == "pause":
                return []
            is_for_all = term.topic == "tally" or self._has_masks or not self.roll
            return [each for each in others if is_for_all or each in self.roll]
        pace = self._host.record.pace
        slack = pace.cycle * pace.gain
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
            return self._choose_roll(group)
        return self._add_step(self._take(steps), has_newcomer=len(steps) < len(group), now=now)

    def _choose_roll(self, group: Group) -> Waiting[None] | None:
        return self._call_roll(self._take(group))

    def _describe_roll(self, group: Group) -> dict[str, Any]:
        """Return further fields of a new roll's totals."""
        return {}

    def _has_other_payers(self, group: Group) -> bool:
        """Return whether the next step would lack the noise of a party in this one."""
        return False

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
            if each.term.topic in ("count", "roll"):
                total = total.model_copy(update={"members": self._host.list_names()})
            self._send(worker, Packet(total, own))

    def _reply(self, group: Group, **fields: Any) -> Waiting[None]:
        """Answer without a sum."""
        self._answer(group, {}, **fields)
        yield from ()

    def _has_lost_one(self, group: Group) -> bool:
        """Return whether a worker has left while the sum of a group was formed."""
        return any(self._summed.get(worker) is not each for worker, each in group.items())

    def _count(self, group: Group) -> Waiting[None]:
        found = yield from self._adder.add(group, needs_all=True)
        if found is None:
            self._answer(group, {}, repeats=self._has_lost_one(group))
            return
        counts = self._host.record.counts
        bids = list(zip(*(each.term.bids for each in group.values()), strict=True))
        largest = [max(each) if all(each) else 0.0 for each in bids]
        numbers = torch.cat([found.numbers, found.numbers.new_tensor(largest)])
        if len(counts) < MOST_COUNTS and all(largest):
            counts[next(iter(group.values())).term.name] = (len(found.workers), *numbers.tolist())
        self._answer(group, {terms.NUMBERS: (numbers,)}, parties=len(found.workers))

    def _add_at_end(self, group: Group) -> Waiting[None]:
        sent = _select_like_oldest({worker: each for worker, each in group.items() if each.tensors})
        if sent and not self._has_masks and sent[min(sent)].term.name.startswith(terms.ONE_AT_END):
            sent = {min(sent): sent[min(sent)]}
        found = yield from self._adder.add(sent)
        if found is None:
            self._answer(group, {})
        else:
            self._answer(group, {terms.NUMBERS: (found.numbers,)}, parties=len(found.workers))

    def _pause(self, group: Group) -> Waiting[None]:
        for worker, each in group.items():
            found = self._host.choose_model(worker, None if each.term.place is None else each.term.place[0])
            version, model = found or (-1, {})
            self._answer({worker: each}, _pack_model(model), version=version)
        yield from ()

    def _pool(self, group: Group, attendance: Attendance) -> Waiting[None]:
        answer = yield from self._pooling.pool(group, attendance, lambda: self._has_lost_one(group))
        self._answer(group, answer.tensors, clock=_find_furthest(group), **answer.fields)

    def _describe_place(self, group: Group) -> dict[str, Any]:
        """Return the step and the clock of the parties that are furthest."""
        step = max(each.term.step for each in group.values())
        clock = max(each.term.clock for each in group.values())
        return {"step": step, "clock": max(clock, self._host.record.scripts.clock)}  # all parties may have restarted

    def _call_roll(self, group: Group) -> Waiting[None]:
        place = self._describe_place(group)
        self._needs_round = place["step"] > self._host.record.step  # a newcomer lacks the steps since the last one
        self.roll = set(group)
        self._roll_number = secrets.randbits(50) + 1
        self._residuals.clear()
        self._owners.clear()
        self.division = DivisionWatch(self.division.bits, self._chooses_bits)
        if self._chooses_bits:
            self._bits = self.division.bits if self._host.record.pace.divides else None
        common = {"roll": self._roll_number, "parties": len(group), "bits": self._bits, **place}
        common |= self._describe_roll(group)
        for seat, worker in enumerate(sorted(group)):
            self._answer({worker: group[worker]}, {}, seat=seat, **common)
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
        faults = [each.term for each in alike.values() if each.term.is_fault and each.term.noise is None]
        has_overflow = any(each.is_scaled for each in faults)
        has_quorum = len(alike) >= self._method.needed_updates
        noises = {each.term.noise for each in alike.values()}
        # After a party has joined, only a round gives all the same model. If one has left, the others add more noise.
        self._needs_round |= len(noises) > 1
        lacks_noise = any(each is not None and each.fewest > len(alike) for each in noises)
        found = None
        if has_quorum and not has_overflow and len(noises) == 1 and not lacks_noise:
            found = yield from self._adder.add(alike)
        term = next(iter(alike.values())).term
        self.are_alike = all(each.term.are_alike for each in alike.values())
        self.gain = term.gain
        calls_roll = has_newcomer or len(alike) < len(group) or lacks_noise
        calls_roll |= term.divides and len(alike) < term.parties  # the others take over a lost worker's micro-batches
        if self._host.record.pace.divides:
            self.division.add([each.term for each in alike.values()], now)
            calls_roll |= self._chooses_bits and self.division.bits != self._bits
        may_end_sharing = self.are_alike or bool(self.division.obstacle)
        is_urgent = calls_roll or may_end_sharing or self._needs_round or (bool(faults) and not has_overflow)
        calls_roll |= self._has_other_payers(alike)
        is_due = has_quorum and (is_urgent or self._is_round_due(place["step"] + 1, now))
        if is_due:
            self._needs_round = False
            self._round_called = now
        fields = {"calls_roll": calls_roll, "calls_round": is_due, "has_overflow": has_overflow, **place}
        fields["is_alone"] = bool(self.division.lost_time)
        if found is None:
            self._answer(alike, {}, **fields)
        else:
            tensors = self._encode(term, found)
            if term.coded is not None:
                messages = [alike[each].tensors[terms.VALUES] for each in found.workers]
                tensors[terms.VALUES] = self._average_coded((term.name, term.part), term.coded, messages)
            self._answer(alike, tensors, parties=len(found.workers), **fields)

    def _average_coded(self, name: tuple[str, int], form: Coded, messages: list[Message]) -> Message:
        """Return the mean of a bucket's checked messages; what rounding leaves out goes with the next one."""
        last, owner = self._owners.pop(name, (None, Owner()))
        if last != form:
            owner = Owner()
        if len(self._owners) < _MOST_OPTIMIZERS * MOST_PARTS:
            self._owners[name] = (form, owner)
        return coded.to_message(owner.average(coded.find_format(form), list(map(coded.to_bytes, messages))))

    def _is_round_due(self, step: int, now: float) -> bool:
        gap = step - self._host.record.step
        ended, seconds = self._round
        is_overdue = gap >= _LONGEST_GAP and not self.division.lost_time  # on such a link, a round takes many steps
        return is_overdue or (gap >= _SHORTEST_GAP and now - ended >= _STEPS_PER_ROUND * seconds)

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


def _select_like_oldest(group: Group) -> Group:
    """Return the terms that can be in one sum with the one that has waited longest."""
    if not group:
        return {}
    kind = terms.describe_sum(min(group.values(), key=lambda each: each.time).term)
    return {worker: each for worker, each in group.items() if terms.describe_sum(each.term) == kind}


def _find_furthest(validating: Group) -> int:
    """Return the time of the furthest party in a validation."""
    return max((each.term.position or (0, 0))[0] for each in validating.values())


def _pack_model(model: Tree) -> dict[str, Message]:
    return {name: (leaf(model, name),) for name in model}

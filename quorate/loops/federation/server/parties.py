"""The server of a run whose workers may be parties: it switches between shared gradients and local steps."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Protocol

from quorate.core.log import Problem
from quorate.core.trees import Tree, map_tree
from quorate.exchange.coded.buckets import EXACT
from quorate.loops.federation.parties.adder import Adder
from quorate.loops.federation.parties.meetings import Meetings
from quorate.loops.federation.parties.pooling import Validation
from quorate.loops.federation.parties.quorum import LostQuorum
from quorate.loops.federation.parties.terms import describe_terms, wants_exact
from quorate.loops.federation.server.guarded import GuardedServer
from quorate.loops.federation.setup import Setup
from quorate.loops.parties.party import ALIKE, DIVIDING, NO_GAIN, NOT_DIVIDING
from quorate.programs.local_steps.skew import NO_ROOM
from quorate.programs.rounds.choice import Chooser
from quorate.programs.rounds.member import Member
from quorate.programs.rounds.messages import (
    LONGEST_NAME,
    LONGEST_NOTICE,
    Arrival,
    Call,
    Hello,
    Pace,
    Packet,
    Term,
    Update,
)
from quorate.programs.rounds.record import Observer, Record
from quorate.programs.rounds.rule import Round

_KEPT_MODELS = 2  # that parties may be validating
_NOTICE_SECONDS = 10.0  # and this many of the slowest steps, after which a wait is worth a notice:
_NOTICE_STEPS = 3


class PartiesObserver(Observer, Protocol):
    """Also learns of validations."""

    def note_validation(self, validation: Validation, kept: tuple[Record, Tree] | None) -> str:
        """Record a validation with its model, if that is known; return what has become of it, in words."""

    def list_validations(self) -> Sequence[Validation]:
        """See `Archive`, also for the following methods."""

    def keeps_model(self, validation: Validation) -> bool: ...

    def load_model(self, validation: Validation) -> Tree: ...


class PartiesServer(GuardedServer):
    """Adds the parties' meetings to the rounds."""

    _meetings_type = Meetings

    def __init__(
        self, setup: Setup, observer: PartiesObserver, now: float, training: int, saved: tuple[Record, Tree] | None
    ) -> None:
        self._validations = observer
        self._now = now
        self._kept: dict[int, tuple[Record, Tree]] = {}  # by version
        self._paused: dict[int, int] = {}  # these versions, by the time on the script's clock at which they were kept
        self._first_pause = 0
        self._meetings: Meetings | None = None
        self._is_ended_by_party = False
        self._has_told_of_room = False
        self._has_told_of_time = False
        self._sharing = describe_terms(setup)
        self._always_shares = setup.settings.always_shares
        self._may_divide = setup.settings.may_divide
        super().__init__(setup, observer, now, training, saved)
        method = self._method
        adder = Adder(method.layout, self._unmasking if method.summed else None, observer)
        bits: int | None = setup.settings.bits
        is_exact = self._may_divide and wants_exact(setup.settings) and not method.summed
        bits = EXACT if is_exact else bits
        self._meetings = self._meetings_type(self, method, adder, self._present, self._send, now, bits)
        self._lost_quorum = LostQuorum(method, self._members, self._present)

    @property
    def _parties(self) -> Meetings:
        assert self._meetings is not None
        return self._meetings

    def _begin(self, record: Record, state: Tree) -> None:
        super()._begin(record, state)
        self._kept.clear()
        self._paused.clear()
        if self._meetings is not None:
            self._meetings.end_roll()

    def join(self, worker: int, hello: Hello) -> None:
        """Also take the time for which the parties wait for each other."""
        super().join(worker, hello)
        if not hello.patience:
            return
        self._lost_quorum.patience = hello.patience
        if self._method.own_data or self._always_shares:
            self._parties.patience = hello.patience
            self._health.least_seconds = hello.patience

    def leave(self, worker: int) -> None:
        """Also drop its term."""
        was_present = worker in self._present
        super().leave(worker)
        if was_present:
            self._parties.leave(worker, self._now)
        # Workers that have stopped since their data differ are compared anew when they return.
        if self.has_model and not (self._method.own_data or self.record.step or self._present):
            self.record.counts = {}

    def receive(self, worker: int, arrival: Arrival) -> None:
        """Take a term, or any other packet."""
        header, tensors = arrival.packet
        member = self._present.get(worker)
        if not isinstance(header, Term):
            super().receive(worker, arrival)
        elif member is not None and member.is_welcome:  # otherwise the worker learns from its welcome that it is lost
            self._expect_updates(worker, member)
            self._unmasking.upload_seconds.append(arrival.seconds)
            self._parties.receive(worker, header, tensors, arrival.time)
            if header.place is not None and header.version == self.record.version:
                self.choose_model(worker, header.place[0])  # for later parties, if this server has missed the pause
        if isinstance(header, Update) and header.has_ended:
            self._parties.dismiss(worker)
            if header.ending == "run" and not self._is_ended_by_party:
                self._is_ended_by_party = True
                self._observer.log(f"the run ends, since the loop of `{self._observer.name(worker)}` has ended")

    def advance(self, now: float) -> list[tuple[int, Packet]]:
        """Also send the totals that are due, after the results."""
        self._now = now
        meetings = self._parties
        for worker in meetings.held:
            self._members[worker].heard = now  # it is not its turn
        if self.has_model:
            self._prepare_rounds()
        packets = super().advance(now)
        if self.has_model:
            for member in self._present.values():
                self.record.counts = member.hello.counts | self.record.counts  # which a new server lacks
            meetings.advance(now)
        outbox, self._outbox = self._outbox, []
        return packets + outbox

    def _prepare_rounds(self) -> None:
        shares = self.record.pace.shares_gradients
        self._rule.awaited = frozenset(self._parties.roll if shares else ())
        self._rule.expects_return = self._lost_quorum.expects_return()

    # For the meetings.

    @property
    def has_open_round(self) -> bool:
        """Whether the model is about to change."""
        return not self.record.is_over and (self._settling is not None or self._rule.has_due_round)

    @property
    def lacks_updates(self) -> bool:
        """Whether a round is due that too few workers have reached."""
        return self._settling is None and self._rule.lacks_quorum

    @property
    def is_about_to_divide(self) -> bool:
        """Whether a worker's wish to divide the steps will change the pace."""
        record = self.record
        if not self._may_divide or record.is_over or record.pace.shares_gradients or record.pace.has_divided:
            return False
        is_asked = any(each.term.topic == "divide" for each in self._parties.waiting.values())
        return is_asked and self._rule.may_change_pace and self._can_all_share and self._check_room()

    @property
    def lacks_paid_steps(self) -> bool:
        """See `Host`."""
        return False

    def has_missed_round(self, worker: int) -> bool:
        """See `Host`."""
        furthest = max(each.reached for each in self._present.values())
        return self._rule.is_called_to_end(worker) and self._present[worker].reached < furthest

    def list_known(self) -> Collection[int]:
        """Return the workers that have taken part in the run."""
        return sorted({*self.record.workers, *self._members})

    def list_names(self) -> tuple[str, ...]:
        """See `Host`."""
        return tuple(self._observer.name(each)[:LONGEST_NAME] for each in sorted(self._present))

    def list_finished(self) -> Collection[int]:
        """Return those of them whose loops have ended."""
        return [worker for worker, each in self._members.items() if each.has_finished]

    def choose_model(self, worker: int, time: int | None) -> tuple[int, Tree] | None:
        """See `Host`. The first party that pauses at a time decides, since rounds may end before the others do."""
        version = self.record.version
        if time is not None:
            self._paused = {its: each for its, each in self._paused.items() if each in self._kept}
            version = self._paused.setdefault(time, version)
            self._first_pause = self._first_pause or time
        if version == self.record.version:
            self._keep_model()
        has_it = version == self.record.version and worker not in self._trails
        # A whole model is not worth its download if the script has shown that it pools no metrics.
        may_pool = time == self._first_pause or bool(self.list_validations()) or self._parties.has_validation
        if has_it or time is None or not may_pool:
            return None
        return version, self._kept[version][1]

    def _keep_model(self) -> None:
        """Keep a copy of the present model, since other workers may train on while some validate it."""
        if self.record.version not in self._kept:
            model = map_tree(lambda each: each.clone(), dict(self.model.tensors))
            self._kept[self.record.version] = (self.record.model_copy(deep=True), model)
        if len(self._kept) > _KEPT_MODELS:
            furthest = self._paused.get(max(self._paused, default=0))  # which latecomers must not displace
            del self._kept[min(self._kept.keys() - {furthest})]

    def note_validation(self, validation: Validation) -> str:
        """Pass a validation on, with its model."""
        if validation.version == self.record.version:
            self._keep_model()
        return self._validations.note_validation(validation, self._kept.get(validation.version))[:LONGEST_NOTICE]

    def list_validations(self) -> Sequence[Validation]:
        """See `Archive`."""
        return self._validations.list_validations()

    def keeps_model(self, validation: Validation) -> bool:
        """See `Archive`."""
        return self._validations.keeps_model(validation)

    def load_model(self, validation: Validation) -> Tree:
        """See `Archive`."""
        return self._validations.load_model(validation)

    def _describe_wait(self, now: float) -> str:
        meetings = self._parties
        began = min((each.time for each in meetings.waiting.values()), default=now)
        slowest = max((each.step_seconds for each in self._present.values()), default=0.0)
        awaited = list(meetings.awaited)
        if self.has_open_round:
            awaited += self._rule.list_awaited()
        if now - began < _NOTICE_SECONDS + _NOTICE_STEPS * slowest:
            awaited = []
        return self._quorum.describe_workers([*awaited, *self._lost_quorum.list_expected()])

    # The pace.

    def _choose_first_pace(self) -> Pace:
        if self._always_shares or (self._method.own_data and self._method.pace is None):
            self._observer.log(self._sharing)
            return Pace(period=1, fragments=1, shares_gradients=True)
        return super()._choose_first_pace()

    @property
    def _can_all_share(self) -> bool:
        return all(each.hello.can_share for each in self._present.values())

    def _check_room(self) -> bool:
        """Return whether all workers have the memory for shared gradients, and say once if not."""
        lacks_room = any(each.lacks_room for each in self._present.values())
        if lacks_room and not self._has_told_of_room:
            self._has_told_of_room = True
            self._observer.log(f"step {self.record.step}: {NO_ROOM}")
        return not lacks_room

    def _follow_round(self, round: Round) -> None:
        """Choose the pace after a round."""
        pace = self.record.pace
        may_change = not round.is_final and self._rule.may_change_pace
        if may_change and self._chooser is not None and self.is_about_to_divide:
            self._chooser.followers = frozenset()
            self._observer.log(f"step {self.record.step}: {DIVIDING}")
            self._change_pace(Pace(period=1, fragments=1, shares_gradients=True, divides=True))
            return
        if not pace.shares_gradients:
            if pace.skew and may_change and self._chooser is not None and self._can_all_share and self._check_room():
                self._chooser.followers = frozenset()
                self._observer.log(self._sharing)
                self._change_pace(Pace(period=1, fragments=1, shares_gradients=True, skew=pace.skew))
            return
        self._parties.note_round(self._now)
        self.record.pace = pace.model_copy(update={"boost": self._parties.gain})
        if pace.divides:
            obstacle = self._parties.division.obstacle if self._can_all_share else "a worker can't share gradients"
            if self._parties.division.lost_time and not self._has_told_of_time:
                self._has_told_of_time = True
                self._observer.log(f"step {self.record.step}: {self._parties.division.lost_time}; {NO_GAIN}")
            if may_change and obstacle:
                self._observer.log(f"step {self.record.step}: {NOT_DIVIDING}, since {obstacle}")
                self._change_pace(Chooser(self._method).choose_first().model_copy(update={"has_divided": True}))
            return
        are_alike = self._parties.are_alike and not pace.skew and not self._always_shares
        if may_change and (are_alike or not self._can_all_share):
            if are_alike:
                self._observer.log(f"step {self.record.step}: {ALIKE}")
            self._change_pace(Chooser(self._method).choose_first().model_copy(update={"skew": pace.skew}))

    def _change_pace(self, pace: Pace) -> None:
        self._parties.end_roll()
        self._begin_pace(pace.model_copy(update={"number": self.record.pace.number + 1}))

    def _introduce(self, worker: int, member: Member, now: float) -> None:
        """Go back to local steps for a worker with a sharded model."""
        if self.record.pace.shares_gradients and not member.hello.can_share and not self.record.is_over:
            text = "can't share gradients, so all take local steps again, and the model may end far worse"
            self._observer.note_problem(worker, "differs", text)
            self._settling = None
            self._end_round(self._rule.make_empty_round(is_last=False))
        super()._introduce(worker, member, now)

    # The rounds.

    def _drops_old_update(self, worker: int, update: Update) -> bool:
        """With shared gradients, the others' changes have had the same steps."""
        if self.record.pace.shares_gradients:
            return update.step <= self.record.step
        return super()._drops_old_update(worker, update)

    def _take_round(self, now: float) -> Round | None:
        round = super()._take_round(now)
        if round is not None or self._settling is not None:
            return round
        if self.is_about_to_divide:
            return self._rule.make_empty_round(is_last=False)
        is_ending = self._rule.is_ending
        is_blocked = any(each.term.topic == "step" for each in self._parties.waiting.values())
        why = self._lost_quorum.judge(now, is_blocked and not (self.has_open_round or is_ending), is_ending)
        if not why:
            return None
        text = f"the run ends with its model of step {self.record.step}, since {why}"
        self._observer.log(Problem(text))
        notice = Packet(Call(step=0, waiting=text))
        self._outbox += [(worker, notice) for worker, each in self._present.items() if each.is_welcome]
        return self._rule.make_empty_round(is_last=True)

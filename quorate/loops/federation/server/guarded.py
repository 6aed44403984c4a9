"""The rounds of a run with secure aggregation or audits, which wait for replies before they end."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import Tensor

from quorate.core.log import Problem
from quorate.core.terminal import escape_line
from quorate.core.trees import Tree
from quorate.loops.federation.audits.draws import Audits
from quorate.loops.federation.audits.periods import CLAIM, END
from quorate.loops.federation.early_end import describe_cut_loops, describe_early_end
from quorate.loops.federation.masks.means import LAST_VALUES_SECONDS, Means
from quorate.loops.federation.masks.sums import Sums
from quorate.loops.federation.masks.unmasking import Unmasking, find_key_problem
from quorate.loops.federation.masks.words import (
    LOGGED,
    SKEW,
    TERMS,
)
from quorate.loops.federation.questions import Questions, Tensors, Waiting, run_together
from quorate.loops.federation.setup import Setup
from quorate.programs.rounds.member import Member
from quorate.programs.rounds.messages import (
    Arrival,
    Call,
    Header,
    Hello,
    Packet,
    Question,
    Reply,
    Update,
)
from quorate.programs.rounds.record import Observer, Record
from quorate.programs.rounds.rule import Contribution, Round
from quorate.programs.rounds.server import Server

EXCLUDED = "is excluded from this run, since the auditor has not confirmed its update"
_RARE_BITS = 32  # of the words of changes that have any number of steps, and any rare rows


def find_role_problem(run: Setup, own: Setup, worker: int, name: str, hello: Hello) -> str | None:
    """Return why a party can't be a worker of a run, or its auditor."""
    settings = run.settings
    if not hello.auditor:
        problem = run.describe_difference(own)
        if problem is None and settings.secure_aggregation:
            return find_key_problem(worker, hello, settings.members)
        return problem
    if settings.auditor is None or (settings.auditor.name, settings.auditor.key) != (name, hello.auditor):
        return "the workers' `auditor` does not have its name and its key"
    return run.describe_difference(own.model_copy(update={"settings": settings}))


def _find_wait(member: Member) -> float:
    """Return the seconds for which others wait for a worker's last values; one without the last model may hang."""
    if member.is_leaving:
        return 0.0
    return LAST_VALUES_SECONDS if member.has_last_model or member.has_ended else 0.0


class GuardedServer(Server):
    """One round at a time passes through its audits, and then has its sums opened."""

    def __init__(
        self, setup: Setup, observer: Observer, now: float, training: int, saved: tuple[Record, Tree] | None
    ) -> None:
        method = setup.make_method()
        self._settings = setup.settings
        self._questions = Questions(self._send)
        self._unmasking = Unmasking(self._questions, observer)
        self._means = Means(self._unmasking)
        self._audits = Audits(setup.settings, self._questions, observer, self._count_fault)
        self._sums: Sums | None = None
        self._settling: Waiting[Round] | None = None
        self._has_dismissed_auditor = False
        self._last_means = self._open_last_means()
        self._has_last_means = False
        super().__init__(method, observer, now, training, saved)

    def _send(self, worker: int, packet: Packet) -> None:
        self._outbox.append((worker, packet))

    def _count_fault(self, worker: int, why: str) -> None:
        self._health.count_fault(worker, why)

    def join(self, worker: int, hello: Hello) -> None:
        """Take a worker, or the auditor."""
        if hello.auditor:
            self._audits.auditor = worker
            self._has_dismissed_auditor = False
        elif self.has_model and worker in self.record.excluded:
            self._observer.note_problem(worker, "excluded", EXCLUDED)
            return
        else:
            super().join(worker, hello)
            self._unmasking.keys[worker] = bytes.fromhex(hello.holder)
        self._questions.join(worker)

    def leave(self, worker: int) -> None:
        """Also give up its key and its replies."""
        super().leave(worker)
        self._questions.leave(worker)
        self._unmasking.keys.pop(worker, None)
        if worker == self._audits.auditor:
            self._audits.auditor = None

    def lacks_last_model(self, worker: int) -> bool:
        """Wait for no excluded worker."""
        return worker not in self.record.excluded and super().lacks_last_model(worker)

    def announce(self, worker: int, header: Header) -> None:
        """Ignore all but workers."""
        if worker in self._present:
            super().announce(worker, header)

    def receive(self, worker: int, arrival: Arrival) -> None:
        """Take a reply, or a worker's packet."""
        header, tensors = arrival.packet
        if isinstance(header, Reply):
            self._questions.receive(worker, header, tensors)
        elif worker in self._present:
            if isinstance(header, Update):
                self._unmasking.upload_seconds.append(arrival.seconds)
                if self._has_ended_with_masks:
                    for name in sorted(each for each in tensors if each.startswith(LOGGED)):
                        self._means.add(worker, name, tensors)
            super().receive(worker, arrival)

    def advance(self, now: float) -> list[tuple[int, Packet]]:
        """Also tell the auditor of the run's end."""
        self._questions.now = now
        if self._has_ended_with_masks:
            next(self._last_means, None)
        packets = super().advance(now)
        auditor = self._audits.auditor
        if self.has_model and self.record.is_over and auditor is not None and not self._has_dismissed_auditor:
            self._has_dismissed_auditor = True
            packets.append((auditor, Packet(Question(number=0, topic=END))))
        return packets

    def list_released(self) -> set[int]:
        """Keep the key holders until the last logged values are opened."""
        return set() if self._has_ended_with_masks and not self._has_last_means else super().list_released()

    @property
    def _has_ended_with_masks(self) -> bool:
        return bool(self._method.summed) and self.has_model and self.record.is_over

    def _open_last_means(self) -> Waiting[None]:
        """Wait a while for the scripts that validate the last model, and open what they have logged."""
        while not super().list_released():
            yield
        first = self._questions.now
        while self._questions.now < first + max(map(_find_wait, self._present.values()), default=0.0):
            yield
        unopened = self._means.list_logged()
        values = self._use_means((yield from self._means.open(is_final=True)))
        self._observer.note_values(values)
        for name in sorted(unopened - values.keys()):
            self._observer.log(
                Problem(f"the last `{escape_line(name)}` stays masked: too few workers have logged it in time")
            )
        self._has_last_means = True

    def _begin(self, record: Record, state: Tree) -> None:
        super()._begin(record, state)
        self._settling = None
        self._note_model()

    def _note_model(self) -> None:
        if self._settings.audits:
            self._audits.note_model(self.model.tensors, self.record.step)

    def _get_sums(self) -> Sums:
        if self._sums is None or self._sums.coding is not self._coding:
            self._sums = Sums(
                self._method,
                self._coding,
                self.record.pace.cycle,
                self._unmasking,
                self._observer,
                max(self._settings.word_bits, _RARE_BITS * self.record.pace.shares_gradients),
                self._sums,
            )
        return self._sums

    def _list_notices(self, is_welcome: bool) -> Tensors:
        if not self._method.summed:
            return {}
        return self._get_sums().list_notices(is_welcome, self._rule.is_ending)

    def _read_contributions(
        self, worker: int, member: Member, update: Update, tensors: Tensors
    ) -> dict[int, Contribution]:
        usual = {name: each for name, each in tensors.items() if name != CLAIM}
        if self._method.summed:
            contributions = self._read_masked(worker, member, update, usual)
        else:
            contributions = super()._read_contributions(worker, member, update, usual)
        if self._settings.audits and contributions:
            self._audits.add(
                worker, update, {name: each for name, each in tensors.items() if not name.startswith(LOGGED)}
            )
        return contributions

    def _read_masked(self, worker: int, member: Member, update: Update, tensors: Tensors) -> dict[int, Contribution]:
        for name in sorted(tensors.keys() - set(map(str, update.fragments))):
            self._means.add(worker, name, tensors)
        is_too_old = self._drops_old_update(worker, update)
        contributions = {}
        for fragment in update.fragments:
            found = self._get_sums().read(worker, member.hello.process, update, fragment, tensors)
            if found is not None:
                contributions[fragment] = found._replace(change=None) if is_too_old else found
        return contributions

    def _take_round(self, now: float) -> Round | None:
        if self._settling is None:
            round = super()._take_round(now)
            if round is None:
                return None
            self._settling = self._settle(round)
        try:
            next(self._settling)
        except StopIteration as end:
            self._settling = None
            settled: Round = end.value
            return settled
        return None

    def _settle(self, round: Round) -> Waiting[Round]:
        terms = {}
        if self._method.summed:
            round = self._get_sums().drop_outdated(round)
            if round.contributions.get(0):
                terms = {f"{TERMS}0": self._get_sums().get_terms(0).write()}
        if self._settings.audits:
            round = yield from self._audits.check(round, self.record, terms, max(self._unmasking.upload_seconds))
            for worker in self._present.keys() & self.record.excluded:
                self.leave(worker)
                self._observer.note_problem(worker, "excluded", EXCLUDED)
        if self._method.summed:
            tasks: list[Waiting[Any]] = [
                self._get_sums().open(round, self._rule.add_changes),
                self._means.open(round.is_final),
            ]
            round, means = yield from run_together(tasks)
            round = round._replace(values=self._use_means(means))
        return round

    def _use_means(self, means: Mapping[str, Tensor]) -> dict[str, float]:
        """Pass on what `auto` measures, and return what the scripts have logged."""
        values = {}
        for name, mean in means.items():
            if name == SKEW:
                self._rates.watch.add_measurement(min(1.0, float(mean)), len(self._present), independence=0.5)
            else:
                values[name.removeprefix(LOGGED)] = float(mean)
        return values

    def _tell_of_early_end(self, step: int) -> None:
        """Record that the run ends long before its length, and tell the workers before they get the last model."""
        self.record.early_end = ""
        if self._rule.is_ending:
            return
        text = describe_early_end(self._settings, self.record, step, self._members, self._present)
        self.record.early_end = text
        text = text or describe_cut_loops(self._settings, self._present.values())
        if not text:
            return
        self._observer.log(Problem(text))
        notice = Packet(Call(step=0, waiting=text))
        self._outbox += [(worker, notice) for worker, each in self._present.items() if each.is_welcome]

    def _end_round(self, round: Round) -> None:
        if round.is_last:
            self._tell_of_early_end(round.step)
        super()._end_round(round)
        self._note_model()

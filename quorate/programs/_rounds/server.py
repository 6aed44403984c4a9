"""A server of local steps, as a function from the messages that arrive, and the time, to the messages that leave."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from statistics import median

from torch import Tensor

from quorate.core.log import Problem
from quorate.core.messages import Message
from quorate.core.trees import Tree
from quorate.programs._local_steps.step_lengths import LARGEST_BOOST, RateControl
from quorate.programs._rounds.choice import Chooser, describe_pace
from quorate.programs._rounds.coding import Coding, as_messages, read_extras, read_model
from quorate.programs._rounds.history import Entry, History
from quorate.programs._rounds.member import Member
from quorate.programs._rounds.messages import (
    BUFFERS,
    PARAMETERS,
    STATISTICS,
    Arrival,
    Farewell,
    Header,
    Hello,
    InvalidMessage,
    Packet,
    Result,
    State,
    Update,
    Upload,
    WantsModel,
    Welcome,
    compute_checksum,
    compute_crc,
)
from quorate.programs._rounds.method import Method
from quorate.programs._rounds.outer_model import OuterModel
from quorate.programs._rounds.record import Observer, Record, Summary
from quorate.programs._rounds.recovery import RETURN_SECONDS, Recovered, Recovery
from quorate.programs._rounds.rule import Contribution, Round, RoundRule
from quorate.training.outer_optimizers.sgd import Sgd

_OLDEST_UPDATE = 16  # cycles
_LARGEST_ROBUST_BOOST = 2.0  # such an aggregator leaves more noise than the mean whose agreement is measured
_IDLE_SECONDS = 0.05  # between two looks at a run that has not begun
_SHORTEST_PAUSE = 1e-4  # seconds, so that a virtual clock advances


class Server:
    """The rounds of a run. After any calls, `advance` returns the packets to send, each with its worker.

    Args:
        training: The random number for a training that begins here.
        saved: The record and the tensors that an observer has stored.
    """

    record: Record
    model: OuterModel
    _rule: RoundRule
    _coding: Coding
    _history: History

    def __init__(
        self, method: Method, observer: Observer, now: float, training: int, saved: tuple[Record, Tree] | None = None
    ) -> None:
        method.load_kernels()
        self._method = method
        self._observer = observer
        self._started = now
        self._new_training = training
        self._chooser = Chooser(method) if method.pace is None else None
        self._members: dict[int, Member] = {}
        self._present: dict[int, Member] = {}
        self._outbox: list[tuple[int, Packet]] = []
        self._recovery: Recovery | None = Recovery(method)  # until the first round ends
        self._whole_model: Mapping[str, Message] | None = None
        self._crc: int | None = None
        self.has_model = False
        if saved is not None:
            self._begin(*saved)

    def join(self, worker: int, hello: Hello) -> None:
        """Take a new connection of a worker."""
        self.leave(worker)
        member = self._members.get(worker)
        if member is None or member.hello.process != hello.process:
            member = Member(hello, is_fresh=hello.version < 0, made=0 if hello.version < 0 else None)
        member.hello = hello
        member.is_welcome = False
        self._members[worker] = member
        self._present[worker] = member

    def leave(self, worker: int) -> None:
        """Note that a worker's connection has ended."""
        self._present.pop(worker, None)
        self._outbox = [each for each in self._outbox if each[0] != worker]
        if self._recovery is not None:
            self._recovery.forget(worker)
        if self.has_model:
            self._rule.leave(worker)

    def lacks_last_model(self, worker: int) -> bool:
        """Return whether a worker has taken part, and has not confirmed the last model."""
        member = self._members.get(worker)
        return worker in self.record.workers if member is None else not member.has_last_model

    def announce(self, worker: int, header: Header) -> None:
        """Note the header of a packet whose tensors are still on their way."""
        if isinstance(header, Upload) and self._recovery is not None:
            self._recovery.is_expected(worker)
        elif isinstance(header, Update) and self._takes(worker, header):
            self._rule.announce(worker, header)

    def receive(self, worker: int, arrival: Arrival) -> None:
        """Take a packet of a present worker, or raise `InvalidMessage`."""
        header = arrival.packet.header
        member = self._present[worker]
        if isinstance(header, Upload):
            self._receive_model(worker, header, arrival.packet.tensors)
        elif not isinstance(header, Update | WantsModel | Farewell):
            raise InvalidMessage(f"an unexpected `{header.kind}`")
        elif not member.is_welcome:  # it is of before the model was replaced, and is repeated after the next welcome
            return
        elif isinstance(header, Farewell):
            member.has_last_model = self.record.is_over
        elif isinstance(header, WantsModel):
            self._welcome(worker, member, sends_model=True)
        elif header.sequence > (member.received or 0):
            self._receive_update(worker, member, header, arrival)

    def advance(self, now: float) -> list[tuple[int, Packet]]:
        """Do all that is due, and return the packets to send."""
        if self._is_ready(now):
            for worker, member in sorted(self._present.items()):
                if not member.is_welcome:
                    self._introduce(worker, member)
            while not self.record.is_over and (round := self._rule.take_round(now)) is not None:
                self._end_round(round)
            if not self.record.is_over:
                calls = self._rule.take_calls(now)
                self._outbox += [(each, Packet(call)) for each, call in calls if not self._present[each].is_behind]
                self._note_missing_workers()
        outbox, self._outbox = self._outbox, []
        return outbox

    def find_pause(self, now: float) -> float:
        """Return the seconds after which `advance` is due again, even if no message arrives."""
        if not self.has_model or self.record.is_over:
            return _IDLE_SECONDS
        return max(_SHORTEST_PAUSE, self._rule.find_pause(now))

    # Finding the model.

    def _begin(self, record: Record, state: Tree) -> None:
        """Continue from a model; all workers get a new welcome."""
        self.record = record
        self.model = OuterModel(self._method, state)
        self._checksum = compute_checksum(self.model.tensors[PARAMETERS])
        self._whole_model = None
        self._crc = None
        self._rule = RoundRule(self._method, record.pace, record.step)
        self._coding = Coding(self._method, record.pace)
        self._control = RateControl(_LARGEST_ROBUST_BOOST if self._method.is_robust else LARGEST_BOOST)
        self._control.has_fixed_length = self._method.has_fixed_length
        self._control.assume_boost(record.pace.boost)
        if record.pace.adaptive_rate:
            self._adapt_rate()
        self._history = History(sum(each.nbytes for each in self.model.tensors.values()))
        self.has_model = True
        for member in self._members.values():
            member.is_welcome = False
            member.received = None

    def _is_ready(self, now: float) -> bool:
        """Return whether this server has the newest model; if not, ask for it."""
        if self._recovery is None or (self.has_model and self.record.is_over):
            return True
        hellos = {worker: each.hello for worker, each in self._present.items()}
        if self._expects_workers(hellos, now):
            return False
        stored = None
        if self.has_model:
            stored = Upload(training=self.record.training, version=self.record.version, step=self.record.step)
        sources = self._recovery.choose_sources(hellos, stored)
        if sources is None:
            self._observer.note_waiting("waiting for more workers with the run's model, since some may lie")
            return False
        if not sources:
            return self.has_model
        self._outbox += [(each, Packet(WantsModel())) for each in self._recovery.take_requests(sources, now)]
        recovered = self._recovery.combine(sources, None if stored is None else (stored, self.model.tensors))
        if recovered is not None:
            self._adopt(recovered)
        return recovered is not None

    def _expects_workers(self, hellos: Mapping[int, Hello], now: float) -> bool:
        """Return whether the run waits for its first workers, or for those that are looking for a restarted server."""
        is_new = now < self._started + RETURN_SECONDS
        if self.has_model:
            return is_new and any(each not in self._members for each in self.record.workers)
        if any(each.version >= 0 for each in hellos.values()):
            return is_new
        missing = self._method.workers - len(hellos)
        if missing > 0 and hellos:
            self._observer.note_waiting(f"the run begins when {missing} more of its `workers` have joined")
        return missing > 0

    def _receive_model(self, worker: int, upload: Upload, tensors: Mapping[str, Message]) -> None:
        if self._recovery is None or not self._recovery.is_expected(worker):
            return
        model = read_model(tensors, self._method.templates)
        if not model[PARAMETERS].isfinite().all():
            raise InvalidMessage("a model that is not finite")
        self._recovery.add(worker, upload, model)

    def _adopt(self, recovered: Recovered) -> None:
        """Continue from the model of workers."""
        names = ", ".join(f"`{self._observer.name(each)}`" for each in recovered.workers)
        step = recovered.upload.step
        if self.has_model:
            self._observer.log(f"step {step}: the run continues with the model of {names}, which is newer")
            record = recovered.update_record(self.record)
            state = {**self.model.get_state(), "model": recovered.tensors}
            loss = f"the outer optimizer's state is that of step {self.record.step}"
        else:
            self._observer.log(f"the run begins with the model of {names}")
            pace = self._method.pace or Chooser(self._method).choose_first()
            record = recovered.make_record(self._new_training, pace)
            state = {"model": recovered.tensors}
            loss = f"that model has step {step}; the outer optimizer's state was lost, and is reset"
        if recovered.upload.schedule is not None and len(recovered.workers) == 1:  # one of several may lie
            record.scripts.begin_schedule(recovered.workers[0], recovered.upload.schedule)
        record.step = min(step, self._method.steps or step)
        if step and not isinstance(self._method.outer_optimizer, Sgd | None):
            self._observer.log(Problem(loss))
        for member in self._present.values():  # whose models this one stands for
            member.hello = member.hello.model_copy(update={"version": min(member.hello.version, record.version)})
        record.workers = sorted({*record.workers, *self._present})
        self._begin(record, state)
        self._recovery = Recovery(self._method)
        self._observer.note_model(record, self.model.get_state(), None)

    # Bringing workers up to date.

    def _introduce(self, worker: int, member: Member) -> None:
        """Send a worker that has connected the results that it lacks, or the whole model."""
        hello = member.hello
        if hello.version < 0:
            has_model = hello.checksum == self._checksum and hello.crc == self._compute_crc()
        elif hello.training != self.record.training:
            has_model = False
        else:
            entries = self._history.list_after(hello)
            for entry in entries or ():
                self._outbox.append((worker, entry.address(worker, hello.process, bool(member.same_batch))))
            has_model = entries is not None or (hello.version, hello.checksum) == (self.record.version, self._checksum)
        self._welcome(worker, member, sends_model=not has_model)
        # A newcomer downloads the model and makes its first steps, which the others should not wait for.
        self._rule.join(worker, is_punctual=self._recovery is not None or hello.version >= 0)

    def _welcome(self, worker: int, member: Member, sends_model: bool) -> None:
        hello = member.hello
        scripts = self.record.scripts
        repeated = [scripts.is_repeated("generator", each, hello.process) for each in hello.generators]
        welcome = Welcome(
            **dict(self._describe_state()) | {"same_batch": bool(member.same_batch)},
            training=self.record.training,
            taken=dict(member.taken) if member.is_fresh or member.received is not None else None,
            same_generator=any(repeated),
            same_samplers=scripts.is_repeated("samplers", hello.samplers, hello.process),
        )
        tensors: Mapping[str, Message] = {}
        if sends_model:
            if self._whole_model is None:  # one copy serves all workers until the next round
                self._whole_model = as_messages({name: each.clone() for name, each in self.model.tensors.items()})
            tensors = self._whole_model
        self._outbox.append((worker, Packet(welcome, tensors)))
        member.version = self.record.version
        member.is_welcome = True
        member.is_behind = False

    def _describe_state(self) -> State:
        record = self.record
        return State(
            version=record.version,
            step=record.step,
            pace=record.pace,
            checksum=self._checksum,
            is_last=record.is_over,
            crc=self._compute_crc() if record.is_over else 0,
            schedule=record.scripts.schedule,
        )

    def _compute_crc(self) -> int:
        if self._crc is None:
            self._crc = compute_crc(self.model.tensors)
        return self._crc

    # The rounds.

    def _takes(self, worker: int, update: Update) -> bool:
        """Return whether an update is for the present rounds; after a change of pace, its steps leave again."""
        return self._present[worker].is_welcome and not self.record.is_over and update.pace == self.record.pace.number

    def _receive_update(self, worker: int, member: Member, update: Update, arrival: Arrival) -> None:
        if self._takes(worker, update):
            contributions = self._read_contributions(worker, member, update, arrival.packet.tensors)
            self._rule.add(worker, update, contributions, arrival.time, arrival.seconds)
        if self._chooser is not None and not update.has_ended:
            self._chooser.add(worker, update, arrival, self.record.pace)
        member.received = update.sequence
        member.has_ended = update.has_ended
        # A worker whose loop has ended reads all results, but confirms none.
        member.version = max(member.version, self.record.version if update.has_ended else update.version)
        if member.same_batch is None and update.first_batch:
            member.same_batch = self.record.scripts.is_repeated("batch", update.first_batch, member.hello.process)
        if member.is_behind:
            why = "it has paused, or its link can't carry the rounds"
            self._observer.log(f"`{self._observer.name(worker)}` gets the whole model again: {why}")
            self._welcome(worker, member, sends_model=True)

    def _read_contributions(
        self, worker: int, member: Member, update: Update, tensors: Mapping[str, Message]
    ) -> dict[int, Contribution]:
        """Return an update's contribution to each of its fragments; those that can't be used have no change."""
        process = member.hello.process
        context = self._method.make_context(update.version, worker)
        changes = self._coding.read_changes(tensors, update.fragments, context, is_up=True, is_final=update.has_ended)
        names = {name for fragment, each in changes.items() for name in each.name_messages(fragment)}
        if unknown := sorted(tensors.keys() - names - {STATISTICS, BUFFERS}):
            raise InvalidMessage(f"an unexpected tensor {unknown[0]!r}")
        cycles = (self.record.step - update.step) // self.record.pace.cycle
        is_too_old = bool(changes) and cycles > _OLDEST_UPDATE and not self._method.streams
        if is_too_old:
            name = self._observer.name(worker)
            self._observer.log(Problem(f"the update of `{name}` is {cycles} rounds late, and is not used"))
        contributions = {}
        for fragment, change in changes.items():
            extras = read_extras(tensors, self._method.templates) if fragment == self._coding.count - 1 else {}
            problem = self.model.find_problem(change, extras)
            if problem is not None:
                self._observer.note_violation(worker, f"an update that can't be used: {problem}")
            contributions[fragment] = Contribution(process, update, None if problem or is_too_old else change, extras)
        return contributions

    def _end_round(self, round: Round) -> None:
        """Update the model, let the observer store it, and send the result."""
        record = self.record
        previous = self._describe_state()
        changed, tensors, agreement = self.model.update(round, self._coding, record.version, record.pace)
        self._checksum = compute_checksum(self.model.tensors[PARAMETERS])
        self._whole_model = None
        self._crc = None
        self._recovery = None
        record.version += 1
        record.step = round.step
        record.is_over = round.is_last
        record.workers = sorted(self._present)
        used: defaultdict[tuple[int, int], tuple[int, ...]] = defaultdict(tuple)
        counted = {}
        for fragment, contributions in round.contributions.items():
            for worker, each in contributions.items():
                used[worker, each.process] += (fragment,)
                if self._members[worker].hello.process == each.process:
                    self._members[worker].taken[fragment] = each.update.sequence
                if each.change is not None:
                    counted[worker] = each
        schedules = {worker: each.update.schedule for worker, each in counted.items() if each.update.schedule}
        record.scripts.add_schedules(schedules, self._present, round.step, self._rule.count_liars())
        self._measure_rate(agreement, counted.values())
        if self._chooser is not None and not round.is_final and not self._rule.is_ending:
            self._choose_pace(self._chooser)
        if record.pace.adaptive_rate and not round.is_final:
            self._adapt_rate()
        period = record.pace.period
        steps = {worker: self._members[worker].count_new_steps(each, period) for worker, each in counted.items()}
        late = [each for each in round.late if each not in steps or round.is_last]
        self._observer.note_model(record, self.model.get_state(), Summary(steps, late))
        result = Result(**dict(self._describe_state()), fragments=tuple(changed), is_final=round.is_final)
        self._send_result(Entry(result, Packet(result, tensors), previous, dict(used)))

    def _choose_pace(self, chooser: Chooser) -> None:
        record = self.record
        pace = chooser.choose(record.pace, record.step, self._present, self._rule.count_liars())
        if not pace.has_same_rounds(record.pace):
            self._coding = Coding(self._method, pace)
        if describe_pace(pace) != describe_pace(record.pace):
            self._observer.log(f"step {record.step}: {describe_pace(pace)}; {chooser.reason}")
        record.pace = pace
        self._rule.change_pace(pace)

    def _measure_rate(self, measured: Mapping[int, Sequence[Tensor]], counted: Collection[Contribution]) -> None:
        """Tell the control of the learning rate of a round."""
        for fragment, each in measured.items():
            self._control.add(fragment, each, median(own.update.rate for own in counted))

    def _adapt_rate(self) -> None:
        """Set the pace's factors of the learning rate."""
        method, pace, control = self._method, self.record.pace, self._control
        overlap = method.overlap or min(pace.overlap, pace.cycle) or 1
        control.set_rounds(pace.fragments, pace.period, overlap, method.lookahead)
        self.record.pace = pace.model_copy(update={"boost": control.boost, "stretch": control.stretch})

    def _send_result(self, entry: Entry) -> None:
        self._history.add(entry)
        has_new_pace = not entry.result.pace.has_same_rounds(entry.previous.pace)
        for worker, member in sorted(self._present.items()):
            # Results would pile up for a worker that hangs. It gets the whole model when it is heard from again.
            member.is_behind |= not self._history.reaches(member.version)
            if not member.is_behind:
                self._outbox.append((worker, entry.address(worker, member.hello.process, bool(member.same_batch))))
            elif self.record.is_over or (has_new_pace and member.has_ended):
                self._welcome(worker, member, sends_model=True)

    def _note_missing_workers(self) -> None:
        needed = self._method.needed_updates
        if len(self._present) < needed:
            text = f"waiting for workers; a round needs {needed}, and has {len(self._present)}"
            self._observer.note_waiting(f"step {self.record.step}: {text}")

"""A server of local steps, as a function from the messages that arrive, and the time, to the messages that leave."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from math import inf
from statistics import median_low
from typing import Any

from quorate.core.log import Problem
from quorate.core.messages import Message
from quorate.core.trees import Tree
from quorate.exchange.codecs.identity import Identity
from quorate.programs.common.status import is_verbose
from quorate.programs.rounds.choice import Chooser, describe_pace
from quorate.programs.rounds.coding import Coding, as_messages, read_extras, read_model
from quorate.programs.rounds.health import Health
from quorate.programs.rounds.history import Entry, History
from quorate.programs.rounds.member import Member
from quorate.programs.rounds.messages import (
    BUFFERS,
    PARAMETERS,
    STATISTICS,
    Arrival,
    Farewell,
    Header,
    Hello,
    InvalidMessage,
    Pace,
    Packet,
    Result,
    State,
    Update,
    Upload,
    WantsModel,
    Welcome,
    compute_checksum,
    compute_crc,
    get_progress,
)
from quorate.programs.rounds.method import Method
from quorate.programs.rounds.outer_model import OuterModel, Unusable
from quorate.programs.rounds.quorum import QuorumWatch
from quorate.programs.rounds.rates import Rates
from quorate.programs.rounds.record import Observer, Record, Summary
from quorate.programs.rounds.recovery import RETURN_SECONDS, Recovered, Recovery
from quorate.programs.rounds.rule import Contribution, Round, RoundRule
from quorate.programs.rounds.shares import Shares
from quorate.programs.rounds.trails import Trail
from quorate.training.outer_optimizers.sgd import Sgd

_OPEN_SECONDS = 1800.0  # for which workers look for their server; one without a stored run then takes any newer model
_WATCH_SECONDS = 1.0  # between two looks for stalled workers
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
        self._trails: dict[int, Trail] = {}
        self._outbox: list[tuple[int, Packet]] = []
        self._recovery = Recovery(method)
        self._awaited: list[int] = []  # workers that are not introduced, since their models may be needed
        self._has_rounds = False
        self._has_lost_worker = False
        self._open_until = now + _OPEN_SECONDS if saved is None else -inf
        self._health = Health(method, observer, self._members)
        self._quorum = QuorumWatch(method.needed_updates, observer, self._members, self._present)
        self._next_watch = now
        self._whole_model: Mapping[str, Message] | None = None
        self._crc: int | None = None
        self.has_model = False
        self.invited = 0
        """The number of workers that may have trained with an earlier server."""
        if saved is not None:
            self._begin(*saved)
            if method.streams and saved[0].version and "exact" not in saved[1]:
                self._log_lost_state(has_outer_state=True)

    def join(self, worker: int, hello: Hello) -> None:
        """Take a new connection of a worker."""
        self.leave(worker)
        member = self._members.get(worker)
        if member is None or member.hello.process != hello.process:
            member = Member(hello, is_fresh=hello.version < 0, made=0 if hello.version < 0 else None)
            self._health.forget(worker)
        member.hello = hello
        member.is_leaving = False
        member.is_welcome = False
        member.is_sending = False
        self._members[worker] = member
        self._present[worker] = member

    def leave(self, worker: int) -> None:
        """Note that a worker's connection has ended."""
        self._has_lost_worker |= self._present.pop(worker, None) is not None
        self._trails.pop(worker, None)
        self._outbox = [each for each in self._outbox if each[0] != worker]
        self._recovery.forget(worker)
        if self.has_model:
            self._rule.leave(worker)

    def lacks_last_model(self, worker: int) -> bool:
        """Return whether a worker has taken part, and has not confirmed the last model."""
        member = self._members.get(worker)
        return worker in self.record.workers if member is None else not member.has_last_model

    def list_released(self) -> set[int]:
        """Return the workers whose connections may end after `advance`."""
        return {worker for worker, each in self._present.items() if each.is_leaving}

    def announce(self, worker: int, header: Header) -> None:
        """Note the header of a packet whose tensors are still on their way."""
        if isinstance(header, Upload):
            self._recovery.is_expected(worker)
        elif isinstance(header, Update) and self._takes(worker, header) and worker not in self._trails:
            self._present[worker].is_sending = True
            self._expect_updates(worker, self._present[worker])
            self._rule.announce(worker, header)

    def receive(self, worker: int, arrival: Arrival) -> None:
        """Take a packet of a present worker, or raise `InvalidMessage`."""
        header = arrival.packet.header
        member = self._present[worker]
        member.is_sending = False
        if isinstance(header, Upload):
            self._receive_model(worker, header, arrival.packet.tensors)
        elif not isinstance(header, Update | WantsModel | Farewell):
            raise InvalidMessage(f"an unexpected `{header.kind}`")
        elif not member.is_welcome:  # it is of before the model was replaced, and is repeated after the next welcome
            return
        elif isinstance(header, Farewell):
            member.has_last_model = self.record.is_over
            member.is_leaving = not header.stays
        elif isinstance(header, WantsModel):
            self._welcome(worker, member, sends_model=True)
        elif header.sequence > (member.received or 0):
            self._receive_update(worker, member, header, arrival)

    def advance(self, now: float) -> list[tuple[int, Packet]]:
        """Do all that is due, and return the packets to send."""
        if self._is_ready(now):
            for worker, member in sorted(self._present.items()):
                if not member.is_welcome and worker not in self._awaited:
                    self._introduce(worker, member, now)
            if now >= self._next_watch and not self.record.is_over:
                self._next_watch = now + _WATCH_SECONDS
                for worker in self._health.find_stalled(self._leaders, self.record, now):
                    self._rule.leave(worker)
            self._replace_lost_leaders()
            while not self.record.is_over and (round := self._take_round(now)) is not None:
                self._end_round(round)
            if not self.record.is_over:
                calls = self._rule.take_calls(now)
                for worker, call in calls:
                    if worker in self._rule.awaited or not self._present[worker].is_behind:
                        self._outbox.append((worker, Packet(call)))
                self._outbox += self._quorum.take_notices(self.record.step, now, self._describe_wait(now))
        outbox, self._outbox = self._outbox, []
        return outbox

    def _describe_wait(self, now: float) -> str:
        """Name the workers for which the others have waited long, although they are enough for a round."""
        return ""

    def note_work(self, seconds: float, pace: Pace) -> None:
        """Learn how long a round has taken this machine, which limits the pace as a link does."""
        if self._chooser is not None:
            self._chooser.add_work(seconds, pace)

    def find_pause(self, now: float) -> float:
        """Return the seconds after which `advance` is due again, even if no message arrives."""
        if not self.has_model or self.record.is_over:
            return _IDLE_SECONDS
        return max(_SHORTEST_PAUSE, self._rule.find_pause(now))

    # Finding the model.

    def _begin(self, record: Record, state: Tree) -> None:
        """Continue from a model; all workers get a new welcome."""
        self.record = record
        self._first_step = record.step
        self.model = OuterModel(self._method, state)
        self._checksum = compute_checksum(self.model.tensors[PARAMETERS])
        self._whole_model = None
        self._crc = None
        self._rule = RoundRule(self._method, record.pace, record.step)
        self._coding = Coding(self._method, record.pace)
        self._rates = Rates(self._method, record, self._observer)
        self._rates.adapt_pace()
        self._shares = Shares(self._method.workers, record.scripts.cursors, self._present)
        self._trails = {}
        self._history = History(sum(each.nbytes for each in self.model.tensors.values()))
        self.has_model = True
        for member in self._members.values():
            member.is_welcome = False
            member.received = None

    def _is_ready(self, now: float) -> bool:
        """Return whether rounds may end; ask for a model that is newer than this server's."""
        self._awaited = []
        if self.has_model and self.record.is_over:
            return True
        ahead = [worker for worker, each in self._present.items() if self._is_ahead(each, now)]
        if self._has_rounds and not ahead:
            return True
        hellos = {worker: each.hello for worker, each in self._present.items()}
        if not self._has_rounds and self._expects_workers(hellos, now):
            return False
        sources = self._recovery.choose_sources(hellos, ahead if self.has_model else None)
        if sources is None:
            self._observer.note_waiting("waiting for more workers with the run's model, since some may lie")
            return False
        if not sources:
            return self.has_model
        self._outbox += [(each, Packet(WantsModel())) for each in self._recovery.take_requests(sources, now)]
        stored = None
        if self.has_model:
            own = Upload(training=self.record.training, **get_progress(self.record)._asdict())
            stored = (own, self.model.tensors)
        recovered = self._recovery.combine(sources, stored)
        if recovered is not None:
            self._adopt(recovered)
            return self._is_ready(now)
        # The others go on without a worker that hangs or validates. Its model counts if it is still newer then.
        self._awaited = ahead
        return self.has_model and any(map(self._recovery.is_silent, sources))

    def _is_ahead(self, member: Member, now: float) -> bool:
        """Return whether a worker claims to have a newer model of this run."""
        hello = member.hello
        if not self.has_model or member.was_welcome or hello.version < 0 or not self._may_be_this_run(hello, now):
            return False
        return get_progress(hello) > get_progress(self.record)

    def _may_be_this_run(self, hello: Hello, now: float) -> bool:
        """Return whether a worker is of this training, or perhaps of the one whose folder this server has lost."""
        return hello.training == self.record.training or now < self._open_until

    def _expects_workers(self, hellos: Mapping[int, Hello], now: float) -> bool:
        """Return whether the run waits for its first workers, or for those that are looking for a restarted server."""
        is_new = now < self._started + RETURN_SECONDS
        if self.has_model:
            return is_new and any(each not in self._members for each in self.record.workers)
        if any(each.version >= 0 for each in hellos.values()):
            return is_new
        if is_new and len(hellos) < self.invited:
            return True
        missing = self._method.workers - len(hellos)
        if missing > 0 and hellos:
            self._observer.note_waiting(f"the run begins when all its `workers` have joined; still missing: {missing}")
        return missing > 0

    def _receive_model(self, worker: int, upload: Upload, tensors: Mapping[str, Message]) -> None:
        if not self._recovery.is_expected(worker):
            return
        model = read_model(tensors, self._method.templates)
        if not all(each.isfinite() for each in model[PARAMETERS].aminmax()):
            raise InvalidMessage("a model that is not finite")
        self._recovery.add(worker, upload, model)

    def _adopt(self, recovered: Recovered) -> None:
        """Continue from the model of workers."""
        names = ", ".join(f"`{self._observer.name(each)}`" for each in recovered.workers)
        step = recovered.upload.step
        if self.has_model:
            self._observer.log(f"step {step}: the run continues with the model of {names}, which is newer")
            record = recovered.update_record(self.record)
            state = {**self._give_up_model(record), "model": recovered.tensors}
        else:
            self._observer.log(f"the run begins with the model of {names}")
            pace = self._members[recovered.workers[0]].hello.pace  # the rate took many steps to rise
            if pace is None or self._method.is_robust:
                pace = self._choose_first_pace()
            record = recovered.make_record(self._new_training, pace)
            state = {"model": recovered.tensors}
        if step:
            self._log_lost_state(has_outer_state="outer" in state)
        if recovered.upload.schedule is not None and len(recovered.workers) == 1:  # one of several may lie
            record.scripts.begin_schedule(recovered.workers[0], recovered.upload.schedule)
        record.step = min(step, self._method.steps or step)
        for worker in recovered.workers:  # whose models this one stands for
            self._members[worker].was_welcome = True
            self._recovery.forget(worker)
        record.workers = sorted({*record.workers, *self._present})
        self._begin(record, state)
        self._observer.note_model(record, self.model.get_state(), None)

    def _choose_first_pace(self) -> Pace:
        return self._method.pace or Chooser(self._method).choose_first()

    def _give_up_model(self, newer: Record) -> Tree:
        """Return the state that outlasts this server's model, and say which of its rounds the newer one lacks."""
        is_same_run = (newer.training, newer.generation) == (self.record.training, self.record.generation)
        if self.record.step > self._first_step or not is_same_run:
            for member in self._members.values():
                member.is_replaced |= member.was_welcome
        if self.record.step > self._first_step:
            text = f"the steps {self._first_step + 1} to {self.record.step} of this server were made without that model"
            self._observer.log(Problem(f"{text}, and are dropped"))
        return self.model.get_lasting_state() if is_same_run else {}

    def _log_lost_state(self, has_outer_state: bool) -> None:
        """Say what the previous server had besides the model."""
        if not isinstance(self._method.downlink.codec, Identity):
            self._observer.log("the part of the last rounds that the previous server's codec had left out is lost")
        if isinstance(self._method.outer_optimizer, Sgd | None):
            return
        if has_outer_state:
            self._observer.log(Problem(f"the outer optimizer's state is that of step {self.record.step}"))
        else:
            self._observer.log(Problem("the outer optimizer's state was lost, and is reset"))

    # Bringing workers up to date.

    def _introduce(self, worker: int, member: Member, now: float) -> None:
        """Send a worker that has connected the results that it lacks, or the whole model."""
        hello = member.hello
        self._recovery.forget(worker)
        if hello.version >= 0:
            self._compare_ancestry(worker, member, now)
        if hello.version < 0:
            has_model = hello.checksum == self._checksum and hello.crc == self._compute_crc()
        elif hello.training != self.record.training:
            has_model = False
        else:
            entries = self._history.list_after(hello)
            for entry in entries or ():
                self._outbox.append((worker, entry.address(worker, member)))
            has_model = entries is not None or (hello.version, hello.checksum) == (self.record.version, self._checksum)
        self._welcome(worker, member, sends_model=member.is_replaced or not has_model)
        member.heard = now
        member.reached = 0
        member.is_stalled = False
        # A newcomer downloads the model and makes its first steps, which the others should not wait for.
        self._rule.join(worker, is_punctual=not self._has_rounds or hello.version >= 0)

    def _compare_ancestry(self, worker: int, member: Member, now: float) -> None:
        """Decide whether a running worker has to give up its model, and say if it has steps that the run lacks."""
        hello = member.hello
        record = self.record
        if not self._may_be_this_run(hello, now) or get_progress(hello) > get_progress(record):
            return  # it decides itself whether it can follow
        is_other = (hello.training, hello.generation) != (record.training, record.generation)
        member.is_replaced |= is_other
        has_more = hello.training != record.training or hello.step > self._first_step
        if has_more and not member.was_welcome and hello.generation == record.generation:
            text = f"has a model of step {hello.step}, which is dropped: the run has gone on without it"
            self._observer.note_problem(worker, "lost", f"{text}, from step {self._first_step} to {record.step}")

    def _welcome(self, worker: int, member: Member, sends_model: bool) -> None:
        if self._trails.pop(worker, None) is not None:
            self._rule.join(worker, is_punctual=False)
        hello = member.hello
        scripts = self.record.scripts
        repeated = [scripts.is_repeated("generator", each, hello.process) for each in hello.generators]
        self._shares.welcome(member)
        state: dict[str, Any] = dict(self._describe_state()) | member.describe_own_state()
        welcome = Welcome(
            **state,
            training=self.record.training,
            taken=dict(member.taken) if member.is_fresh or member.received is not None else None,
            same_generator=any(repeated),
            same_samplers=scripts.is_repeated("samplers", hello.samplers, hello.process),
            replaces=member.is_replaced,
            has_predecessor=self._has_lost_worker or self._first_step > 0,
            warms_up=self.record.warms_up,
            scale=scripts.scale,
        )
        tensors: Mapping[str, Message] = {}
        if sends_model:
            if self._whole_model is None:  # one copy serves all workers until the next round
                self._whole_model = as_messages({name: each.clone() for name, each in self.model.tensors.items()})
            tensors = self._whole_model
        self._outbox.append((worker, Packet(welcome, {**tensors, **self._list_notices(is_welcome=True)})))
        member.version = self.record.version
        member.is_welcome = True
        member.was_welcome = True
        member.is_replaced = False
        member.is_behind = False

    def _describe_state(self) -> State:
        record = self.record
        return State(
            generation=record.generation,
            version=record.version,
            step=record.step,
            pace=record.pace,
            checksum=self._checksum,
            is_last=record.is_over,
            crc=self._compute_crc() if record.is_over else 0,
            schedule=record.scripts.schedule,
            sums=record.sums,
        )

    def _compute_crc(self) -> int:
        if self._crc is None:
            self._crc = compute_crc(self.model.tensors)
        return self._crc

    # The rounds.

    def _takes(self, worker: int, update: Update) -> bool:
        """Return whether an update is for the present rounds; after a change of pace, its steps leave again."""
        return self._present[worker].is_welcome and not self.record.is_over and update.pace == self.record.pace.number

    def _expect_updates(self, worker: int, member: Member) -> None:
        """Let a worker that was left behind take part again."""
        if member.is_stalled and member.is_welcome:
            member.is_stalled = False
            if worker not in self._trails:
                self._rule.join(worker, is_punctual=False)
            self._observer.note_recovery(worker)

    def _receive_update(self, worker: int, member: Member, update: Update, arrival: Arrival) -> None:
        self._expect_updates(worker, member)
        if update.faults > member.faults:
            member.faults = update.faults
            if member.is_fresh or member.received is not None:  # otherwise the previous server has said so
                self._observer.note_problem(worker, "fault", "had NaN or infinite weights, and has reloaded the model")
        if self._takes(worker, update):
            contributions = self._read_contributions(worker, member, update, arrival.packet.tensors)
            if worker in self._trails:
                self._rule.add_changes(worker, contributions)
            else:
                self._rule.add(worker, update, contributions, arrival.time, arrival.seconds)
        if self._chooser is not None and not update.has_ended:
            self._chooser.add(worker, update, arrival, self.record.pace)
        member.note_update(update, arrival.time, arrival.seconds)
        if update.cursor is not None and not self._method.is_robust:  # a liar could make others skip their data
            self._shares.follow(member, update.cursor)
        # A worker whose loop has ended reads all results, but confirms none.
        member.version = max(member.version, self.record.version if update.has_ended else update.version)
        if member.same_batch is None and update.first_batch:
            member.same_batch = self.record.scripts.is_repeated("batch", update.first_batch, member.hello.process)
        if member.is_behind:
            why = "it has paused, or its link can't carry the rounds"
            self._observer.log(f"`{self._observer.name(worker)}` gets the whole model again: {why}")
            self._welcome(worker, member, sends_model=True)

    def _drops_old_update(self, worker: int, update: Update) -> bool:
        """Return whether an update is too late to be used, and say so."""
        record = self.record
        if not update.fragments or not self._method.is_too_old(update.step, record.step, record.pace):
            return False
        name = self._observer.name(worker)
        self._observer.log(
            Problem(f"the update of `{name}` is {record.step - update.step} steps late, and is not used")
        )
        return True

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
        is_too_old = self._drops_old_update(worker, update)
        contributions = {}
        for fragment, change in changes.items():
            extras = read_extras(tensors, self._method.templates) if fragment == self._coding.count - 1 else {}
            contributions[fragment] = Contribution(process, update, None, extras, {})
            if is_too_old or update.faults < member.faults:
                continue
            try:
                largest = self.model.measure(change, extras)
            except Unusable as error:
                self._health.count_fault(worker, str(error))
            else:
                contributions[fragment] = Contribution(process, update, change, extras, largest)
        return contributions

    def _take_round(self, now: float) -> Round | None:
        """Return the next round that ends, without faulty changes; None if it has to wait."""
        round = self._rule.take_round(now)
        return round and self._health.screen(round, self.model.tensors, self.record.pace, self._first_step > 0)

    def _list_notices(self, is_welcome: bool) -> Mapping[str, Message]:
        """Return the further tensors of a welcome or a result, for the workers' `Packer`s."""
        return {}

    def _end_round(self, round: Round) -> None:
        """Update the model, let the observer store it, and send the result."""
        record = self.record
        previous = self._describe_state()
        self._whole_model = None
        followers = {worker: (self._members[worker].speed, each.lag) for worker, each in self._trails.items()}
        round = self._rates.weigh(round, followers)
        changed, tensors, agreement = self.model.update(round, self._coding, record.version, record.pace)
        self._checksum = compute_checksum(self.model.tensors[PARAMETERS])
        self._crc = None
        self._has_rounds = True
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
        schedules = {worker: each for worker, each in schedules.items() if worker not in self._trails}
        record.scripts.add_schedules(schedules, self._leaders, round.step, self._rule.count_liars())
        scales = [each.scale for each in self._present.values() if each.scale is not None]
        if len(scales) > 2 * self._rule.count_liars():
            record.scripts.scale = median_low(scales)
        if not record.pace.shares_gradients:
            self._rates.measure(round, agreement, counted)
            if self._chooser is not None and not round.is_final and self._rule.may_change_pace:
                self._choose_pace(self._chooser)
            if not round.is_final:
                self._rates.adapt_pace()
        self._follow_round(round)
        period = record.pace.period
        steps = {worker: self._members[worker].count_new_steps(each, period) for worker, each in counted.items()}
        late = [each for each in round.late if each not in steps or round.is_last]
        self._observer.note_model(record, self.model.get_state(), Summary(steps, late, round.values))
        result = Result(**dict(self._describe_state()), fragments=tuple(changed), is_final=round.is_final)
        tensors |= self._list_notices(is_welcome=False)
        self._send_result(Entry(result, Packet(result, tensors), previous, dict(used)))

    def _follow_round(self, round: Round) -> None:
        """Change the record after a round, before it is stored and the result is sent."""

    def _begin_pace(self, pace: Pace) -> None:
        """Continue with other rounds, for which the rate is measured anew."""
        self.record.pace = pace
        self._coding = Coding(self._method, pace)
        self._rule.change_pace(pace)
        self._rates = Rates(self._method, self.record, self._observer)
        self._rates.adapt_pace()

    def _choose_pace(self, chooser: Chooser) -> None:
        record = self.record
        stalled = {worker for worker, each in self._present.items() if each.is_stalled and record.scripts.clock}
        pace = chooser.choose(
            record.pace, record.step, self._present.keys() - stalled, self._rule.count_liars(), record.scripts.clock > 0
        )
        if not pace.has_same_rounds(record.pace):
            self._coding = Coding(self._method, pace)
        if is_verbose() and describe_pace(pace) != describe_pace(record.pace):
            self._observer.log(f"step {record.step}: {describe_pace(pace)}; {chooser.reason}")
        record.pace = pace
        self._rule.change_pace(pace)

    def _send_result(self, entry: Entry) -> None:
        versions = [each.version for each in self._leaders.values() if each.is_welcome and not each.is_behind]
        self._history.add(entry, min(versions, default=-1))
        has_new_pace = not entry.result.pace.has_same_rounds(entry.previous.pace)
        thin = () if self._chooser is None or self.record.is_over else self._chooser.followers
        for worker, member in sorted(self._present.items()):
            if not member.is_welcome:
                continue
            if worker in self._trails:
                self._serve_follower(worker, member, entry, stays=worker in thin)
                continue
            # Results would pile up for a worker that hangs. It gets the whole model when it is heard from again.
            member.is_behind |= not self._history.reaches(member.version)
            if not member.is_behind:
                packet = entry.address(worker, member)
                self._outbox.append((worker, self._begin_trail(worker, entry, packet) if worker in thin else packet))
            elif self.record.is_over or (has_new_pace and member.has_ended):
                self._welcome(worker, member, sends_model=True)

    # Workers on thin links.

    @property
    def _leaders(self) -> dict[int, Member]:
        """The present workers that get each result."""
        return {worker: each for worker, each in self._present.items() if worker not in self._trails}

    def _begin_trail(self, worker: int, entry: Entry, packet: Packet) -> Packet:
        """Let the rounds go on without a worker, and return its last usual result."""
        trail = Trail(self._method, entry.result, self.model.tensors[PARAMETERS], self._coding)
        self._trails[worker] = trail
        self._rule.leave(worker)
        text = "has a slow link, so it sends and receives less often, and the others don't wait for it"
        self._observer.log(f"step {self.record.step}: `{self._observer.name(worker)}` {text}")
        return packet._replace(header=packet.header.model_copy(update={"lag": trail.lag}))

    def _serve_follower(self, worker: int, member: Member, entry: Entry, stays: bool) -> None:
        trail = self._trails[worker]
        trail.skip(entry, worker, member)
        if not stays:
            self._welcome(worker, member, sends_model=True)
        elif member.version >= trail.state.version and not self._rule.has_changes(worker):
            self._outbox.append((worker, trail.catch_up(entry, member, self.model.tensors[PARAMETERS], self._coding)))

    def _replace_lost_leaders(self) -> None:
        """Let the followers lead if no other worker is left to end a round."""
        if self._trails and self._chooser is not None and all(each.is_stalled for each in self._leaders.values()):
            self._chooser.followers = frozenset()
            for worker in list(self._trails):
                self._welcome(worker, self._present[worker], sends_model=True)

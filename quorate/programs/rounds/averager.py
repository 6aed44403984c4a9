"""The averager that sends a worker's changes to a server, and keeps its copy of the common model up to date."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, NamedTuple, Protocol

from torch import Tensor

from quorate.core.errors import NOT_FINITE, Diverged, QuorateError, RunError
from quorate.core.log import Problem
from quorate.core.messages import Message
from quorate.core.terminal import escape_line
from quorate.programs.local_steps.merges import make_merge
from quorate.programs.rounds.coding import Change, Coding, PendingMessages, as_messages, read_extras, read_model
from quorate.programs.rounds.copy_check import CopyCheck
from quorate.programs.rounds.messages import (
    BUFFERS,
    MOST_PARTS,
    PARAMETERS,
    STATISTICS,
    Arrival,
    Call,
    Farewell,
    InvalidMessage,
    Packet,
    Report,
    Result,
    State,
    Total,
    Update,
    Upload,
    WantsModel,
    Welcome,
    compute_crc,
    get_progress,
)
from quorate.programs.rounds.method import Method
from quorate.programs.rounds.packer import Packer
from quorate.programs.rounds.replica import OwnModel, copy_common

_NO_PACE = 1 << 52  # of an update that only carries a report
_MOST_RELOADS = 3  # without two good cycles in between


class Link(Protocol):
    """A worker's connection to the server. After a break, it drops all but an `Upload` until the next `Welcome`."""

    def now(self) -> float:
        """Return the time in seconds."""

    def log(self, text: str) -> None:
        """Show a line."""

    def send(self, packet: Packet) -> None:
        """Start to send a packet."""

    def note_welcome(self) -> int:
        """Learn that a `Welcome` is being handled, which all further packets answer; return the worker's number."""

    async def receive(self, timeout: float | None) -> Arrival | None:
        """Return the next packet; None if none has arrived within `timeout` seconds."""


class OtherRun(RunError):
    """The server would replace a worker's model by an older or an unrelated one."""


class _InTransit(NamedTuple):
    """This worker's change of a fragment, until a result has taken it.

    Args:
        is_void: Whether the worker has reloaded the model since, which therefore no longer holds the change.
    """

    update: Update
    change: Change
    extras: Mapping[str, Tensor]
    tensors: Mapping[str, Message]
    time: float
    is_void: bool = False


class ServerAverager:
    """One worker's side of the rounds; `connect` must be called first.

    Args:
        worker: This worker's number.
        common: The flat parts of its initial model, in host memory; they become its copy of the common model.
        describe: Returns the fields of an update that tell how this worker trains.
        take_report: Returns the report for an update, if one is due; it is told whether the loop has ended.
    """

    welcome: Welcome
    """The server's first answer."""
    state: State
    """The server's state that the common model has."""
    _coding: Coding

    def __init__(
        self,
        method: Method,
        link: Link,
        worker: int,
        model: OwnModel,
        common: dict[str, Tensor],
        describe: Callable[[], Mapping[str, Any]],
        take_report: Callable[[bool], Report | None] = lambda has_ended: None,
        packer: Packer | None = None,
    ) -> None:
        method.load_kernels()
        self._method = method
        self._link = link
        self.worker = worker
        self._model = model
        self.common = common
        self._describe = describe
        self._take_report = take_report
        self._packer = packer or Packer()
        self._replica = self._packer.make_replica(method, model, common[PARAMETERS])
        self._copy_check = CopyCheck()
        self.training = 0
        """The random number of the training; 0 before the first welcome."""
        self.called = Call(step=0)
        self.changed: list[slice] = []
        """The slices of this worker's parameters that were written; whoever needs them empties the list."""
        self.reloads = 0
        """How often this worker has given up its own model, to which its optimizer's state belongs."""
        self.is_replaced = False
        """Whether the server has replaced the model, and the step; whoever counts the steps resets this."""
        self.stays = False
        """Whether the connection outlasts the run, until `say_farewell`."""
        self.keeps_progress = True
        """Whether this worker's unsent steps are added to a whole model of the server, which may have them already."""
        self.welcomes = 0
        """How often the server has welcomed this worker, each time without its earlier terms."""
        self.totals: deque[Packet] = deque(maxlen=MOST_PARTS)
        """The answers to the last terms, until whoever waits for them takes them."""
        self._faults = 0
        self._recent_faults = 0
        self._good_changes = 0  # that rounds have taken since the last fault
        self._sequence = 0
        self._arrivals: deque[Arrival] = deque()
        self._in_transit: dict[int, _InTransit] = {}
        self._last_update: Update | None = None
        self._has_open_rounds = False  # whether it has sent an update since the last change of the pace
        self._wants_model = False
        self._measured: dict[str, float] = {}

    @property
    def is_over(self) -> bool:
        """Whether the run has ended, and this worker has its last model."""
        return self.state.is_last and not self._wants_model

    async def connect(self) -> None:
        """Wait for the run's model, and load it."""
        while not self.training or self._wants_model:
            await self.handle_next()

    def count_state_bytes(self) -> int:
        """Return the size of this worker's further copies of the parameters."""
        return self._replica.count_copies() * self._replica.common.nbytes

    def use_gpu(self, offload: bool) -> None:
        """Encode and merge on the model's GPU, before the first update; see `Replica.use_gpu`."""
        self._replica.use_gpu(offload)
        self.common[PARAMETERS] = self._replica.common
        self._coding = self._replica.make_coding(self._method, self.state.pace)

    def send(self, fragment: int, step: int) -> None:
        """Send a fragment for the round at a step; if its last change still waits at the server, only the step."""
        self._send_update(self._list_free([fragment]), step)

    def send_step(self, step: int) -> None:
        """Tell the server not to wait for this worker in the round at a step."""
        self._send_update([], step)

    def is_in_transit(self, fragment: int) -> bool:
        """Return whether no result has taken the last change of a fragment."""
        return fragment in self._in_transit

    def answer(self, step: int) -> None:
        """Send all fragments once for each result, as a follower does."""
        if self._last_update is None or self._last_update.version < self.state.version:
            self._send_update(self._list_free(range(self._coding.count)), step)

    async def receive(self, fragment: int, sent: int, step: int) -> None:
        """Merge results until that of the round at the step `sent`, or until there will be none."""
        while self.state.step < sent and self._has_open_rounds and not self._is_ending and not self.state.lag:
            await self.handle_next()

    async def finish(self, step: int, in_transit: Collection[int]) -> None:
        """Send all that is left, and wait for the last model; a worker that leaves waits only for its own changes."""
        for fragment in in_transit:
            await self.receive(fragment, step, step)
        self._has_open_rounds = False
        unsent: list[int] = []  # fragments whose previous change was still waiting at the server
        while not self.is_over and not self.is_replaced:
            if not self._has_open_rounds:
                unsent = list(range(self.state.pace.fragments))
            free = self._list_free(unsent)
            if free or not self._has_open_rounds:
                unsent = [each for each in unsent if each not in free]
                if unsent and not self._method.takes_single_updates and not self._wants_model:
                    text = f"this worker's last steps are left out of {len(unsent)} fragments, whose updates are late"
                    self._link.log(Problem(text))
                    unsent = []
                self._send_update(free, step, has_ended=True, has_more=bool(unsent))
            assert self._last_update is not None
            if not self._last_update.is_done and not self._in_transit and not self._wants_model:
                self._load_common()
                return
            await self.handle_next()

    def say_farewell(self, report: Report | None) -> None:
        """Send the last packets, with what the script has logged since its last update."""
        if report is not None:
            self._sequence += 1
            update = Update(
                sequence=self._sequence, version=self.state.version, pace=_NO_PACE, step=self.state.step, has_ended=True
            )
            self._transmit(update, report)
        self._link.send(Packet(Farewell()))

    async def poll(self, step: int, timeout: float = 0.0) -> None:
        """Handle what has arrived by a step, or within `timeout` seconds; with a fixed overlap, results wait."""
        while (arrival := await self._link.receive(timeout)) is not None:
            timeout = 0.0
            header = arrival.packet.header
            if isinstance(header, Call):
                self._handle(arrival)
            else:
                self._arrivals.append(arrival)
            if isinstance(header, State) and header.is_last:  # the server may be gone by now, which is no error
                break
        while self._arrivals and not self._is_early(self._arrivals[0], step):
            self._handle(self._arrivals.popleft())

    async def wait_for_round(self, step: int, deadline: float) -> None:
        """Merge results until that of the round at a step, but wait only until a time."""
        while self.state.step < step and not self._is_ending and not self.state.lag:
            arrival = await self._link.receive(max(0.0, deadline - self._link.now()))
            if arrival is None:
                return
            self._handle(arrival)

    def drop_progress(self, missed: int) -> None:
        """Continue from the common model after missing many steps; a codec's residual is as old as a late update."""
        self._link.log(Problem(f"this worker has missed {missed} steps, so its unsent progress is too old to be used"))
        self.discard_steps()

    @property
    def _is_ending(self) -> bool:
        return self.state.is_last or self.called.is_final

    def _is_early(self, arrival: Arrival, step: int) -> bool:
        header = arrival.packet.header
        if self._method.overlap is None or not isinstance(header, Result) or header.is_last:
            return False
        return bool(header.used) and header.step <= step < header.step + self._method.overlap

    # Sending.

    def _list_free(self, fragments: Iterable[int]) -> list[int]:
        """Return the fragments that can leave now; with a wrong copy of the common model, none can."""
        return [each for each in fragments if each not in self._in_transit and not self._wants_model]

    def _send_update(self, free: list[int], step: int, has_ended: bool = False, has_more: bool = False) -> None:
        own = {**self._describe(), **self._measured}
        self._measured.clear()
        self._sequence += 1
        update = Update(
            sequence=self._sequence,
            version=self.state.version,
            pace=self.state.pace.number,
            step=step,
            has_ended=has_ended,
            has_more=has_more,
            faults=self._faults,
            **own,
        )
        try:
            changes = self._encode(free, update)
        except Diverged:
            if not self._method.reloads:
                raise
            self._recover(self._faults + 1, "this worker's weights are not finite, or have jumped")
            update = update.model_copy(update={"faults": self._faults})
            changes = self._encode(free, update)
        for fragment, change in changes.items():
            extras = self._read_extras() if fragment == self._coding.count - 1 else {}
            tensors = self._packer.pack(fragment, change, extras, update)
            if tensors is None:
                self._replica.take_back(change, is_late=False)
                self.changed += [each.place for each in change.buckets]
            else:
                self._in_transit[fragment] = _InTransit(update, change, extras, tensors, self._link.now())
        self._last_update = update
        self._has_open_rounds = True
        self._transmit(update, self._take_report(has_ended))

    def _encode(self, fragments: Iterable[int], update: Update) -> dict[int, Change]:
        context = self._method.make_context(self.state.version, self.worker)
        changes = {}
        for fragment in fragments:
            usual = self._coding.get_fragment(fragment, is_up=True, is_final=update.has_ended)
            buckets = self._packer.choose_buckets(fragment, usual, update)
            if buckets is not None:
                changes[fragment] = self._replica.encode(buckets, context)
        return changes

    def _read_extras(self) -> dict[str, Tensor]:
        extras = self._model.read_extras()
        if extras[BUFFERS].equal(self.common[BUFFERS]):
            del extras[BUFFERS]
        elif self._method.is_robust:
            raise QuorateError(
                "training has changed a buffer that is no running statistic, which a robust aggregator can't combine",
                "register it with `persistent=False`, so that each worker keeps its own",
            )
        if not extras[STATISTICS].numel():
            del extras[STATISTICS]
        return extras

    def _transmit(self, update: Update, report: Report | None = None) -> None:
        """Send an update with those of its fragments that are still in transit."""
        own = {fragment: each for fragment, each in self._in_transit.items() if each.update is update}
        tensors: dict[str, Message] = {}
        for each in own.values():
            tensors |= each.tensors
        waits = [each.change.outgoing.wait for each in own.values() if each.change.outgoing is not None]
        header = update.model_copy(update={"fragments": tuple(own), "report": report})
        self._link.send(self._packer.complete(header, PendingMessages(tensors, waits)))

    def _send_again(self) -> None:
        """Repeat the updates that may not have arrived; the server ignores those that it knows."""
        now = self._link.now()  # an outage is no delay of the link
        self._in_transit = {fragment: each._replace(time=now) for fragment, each in self._in_transit.items()}
        updates = {each.update.sequence: each.update for each in self._in_transit.values()}
        for sequence in sorted(updates):
            self._transmit(updates[sequence])
        last = self._last_update
        if last is not None and last.pace == self.state.pace.number:  # it says how far this worker is
            self._sequence += 1
            self._last_update = last.model_copy(update={"sequence": self._sequence})
            self._transmit(self._last_update)

    # Receiving.

    async def handle_next(self) -> None:
        """Wait for the next packet, and handle it."""
        arrival = self._arrivals.popleft() if self._arrivals else await self._link.receive(None)
        assert arrival is not None
        self._handle(arrival)

    def _handle(self, arrival: Arrival) -> None:
        header, tensors = arrival.packet
        if isinstance(header, WantsModel):
            self._packer.require_public_model()
            own = Upload(schedule=self._describe().get("schedule"))
            if self.training:
                state = self.state
                progress = get_progress(state)._asdict()
                own = Upload(training=self.training, schedule=state.schedule, sums=state.sums, **progress)
            copies = {name: copy_common(each) for name, each in self.common.items()}
            self._link.send(Packet(own, as_messages(copies)))
        elif isinstance(header, Welcome):
            self._handle_welcome(header, tensors)
            if PARAMETERS in tensors:
                self._measured["model_download"] = _find_seconds_per_byte(arrival)
        elif isinstance(header, Total):
            self.totals.append(arrival.packet)
        elif not self.training or not isinstance(header, Call | Result):
            raise InvalidMessage(f"the server has sent an unexpected `{header.kind}`")
        elif isinstance(header, Call):
            if header.waiting:
                self._link.log(Problem(escape_line(header.waiting)))
            self.called = Call(
                step=max(header.step, self.called.step), is_final=header.is_final or self.called.is_final
            )
        elif not self._wants_model:
            self._handle_result(header, arrival)

    def _handle_result(self, result: Result, arrival: Arrival) -> None:
        tensors = arrival.packet.tensors
        context = self._method.make_context(result.version - 1, self._method.server)
        answers = self._coding.read_changes(tensors, result.fragments, context, is_up=False, is_final=result.is_final)
        last = self._coding.count - 1
        with_extras = self._in_transit.get(last) if last in result.used else None
        if with_extras is not None and with_extras.is_void:
            with_extras = None
        for fragment in sorted({*answers, *result.used}):
            own = self._in_transit.pop(fragment, None) if fragment in result.used else None
            self._merge(fragment, answers.get(fragment), own)
            if own is not None and own.update.step == result.step:  # the delay of a late one says nothing of the link
                self._measured["delay"] = max(0.0, arrival.time - own.time)
        if answers:
            self._measured["download"] = _find_seconds_per_byte(arrival)
        self._load_extras(read_extras(tensors, self._method.templates), with_extras)
        self._adopt(result, tensors)

    def _merge(self, fragment: int, answer: Change | None, own: _InTransit | None) -> None:
        if own is not None and own.is_void:
            own = None
        self._good_changes += own is not None
        is_late = own is not None and self._is_late(own)
        self._replica.merge(answer, None if own is None else own.change, is_late)
        if own is not None:
            self._packer.note_merge(fragment, own.change, own.update)
        self.changed += [each.place for each in self._coding.get_fragment(fragment, is_up=True)]

    def _is_late(self, own: _InTransit) -> bool:
        """Return whether this worker has made steps since it sent a change."""
        return bool(own.update.made != self._describe()["made"])

    def _load_extras(self, extras: Mapping[str, Tensor], own: _InTransit | None = None) -> None:
        """Take the server's running statistics and other buffers, given this worker's that were in transit."""
        if not extras:
            return
        copies = {name: each.to("cpu", copy=True) for name, each in extras.items()}
        self.common |= copies
        if any(STATISTICS in each.extras and not each.is_void for each in self._in_transit.values()):
            copies.pop(STATISTICS, None)  # their later merge would take the server's values for progress
        elif own is not None and self._is_late(own) and STATISTICS in copies and STATISTICS in own.extras:
            merge = make_merge(self._method.merge, self._method.keep, {0: own.extras[STATISTICS]})
            now = self._model.read_extras()[STATISTICS]
            copies[STATISTICS] = merge(copies[STATISTICS].clone(), now, 0, slice(None), buffers=len(now))
        self._replica.merge_extras(copies)

    def _handle_welcome(self, welcome: Welcome, tensors: Mapping[str, Message]) -> None:
        worker = self._link.note_welcome()
        self.welcomes += 1
        model = read_model(tensors, self._method.templates) if PARAMETERS in tensors else None
        if not self.training:
            self.welcome = welcome
            self.state = welcome
            self._coding = self._replica.make_coding(self._method, welcome.pace)
        elif welcome.replaces:
            self._give_up_rounds(welcome)
        elif self.state.version > 0:
            self._require_same_training(welcome)
        if model is not None:
            self._replica.replace_common(model.pop(PARAMETERS))
            self._load_extras(model)
            self.changed.append(slice(0, len(self._replica.common)))
            self._wants_model = False
        if self.is_replaced and welcome.replaces:
            self.reload()
        elif not self.training or (model is not None and not self._describe()["made"]):
            self._load_common()  # there is no progress to keep
        elif model is not None and not self.keeps_progress:
            self.discard_steps()
        self.training = welcome.training
        taken = [each for each, own in self._in_transit.items() if self._was_taken(each, own.update, welcome)]
        for fragment in taken:
            self._merge(fragment, None, self._in_transit.pop(fragment))
        if taken and welcome.taken is None:
            text = f"a new server can't tell whether its model has this worker's last changes of {len(taken)} fragments"
            self._link.log(Problem(f"{text}; they may be lost, since sending them again could apply them twice"))
        if worker != self.worker:  # codecs and masks depend on the number, so the changes are encoded anew
            self.worker = worker
            self._take_back(self._in_transit.keys())
            self._last_update = None
            self._has_open_rounds = False
        self._adopt(welcome, tensors)
        if not welcome.is_last:
            self._send_again()

    def _give_up_rounds(self, welcome: Welcome) -> None:
        """Forget the rounds of a model that the server replaces."""
        text = f"the server replaces this worker's model of step {self.state.step} by its own of step {welcome.step}"
        self._link.log(Problem(text))
        self.is_replaced = True
        self.called = Call(step=0)
        self._in_transit.clear()
        self._last_update = None
        self._has_open_rounds = False

    def _was_taken(self, fragment: int, update: Update, welcome: Welcome) -> bool:
        """Return whether a change is in the server's model, though this worker has seen no result that says so."""
        if welcome.taken is not None:
            return welcome.taken.get(fragment) == update.sequence
        # A new server does not know. It is better to lose a late change than to apply one twice.
        return welcome.version > self.state.version and update.step <= welcome.step

    def _require_same_training(self, welcome: Welcome) -> None:
        own = self.state
        is_same = welcome.training == self.training
        if is_same and own.step <= welcome.step + own.pace.cycle:
            return
        what = "an older state of this run" if is_same else "another run"
        raise OtherRun(
            f"the server's folder holds {what}, at step {welcome.step}, but this worker has step {own.step}",
            "start the server with the run's own folder",
        )

    def _take_back(self, fragments: Collection[int]) -> None:
        """Keep the progress of changes in transit that the server drops."""
        for fragment in self._in_transit.keys() & fragments:
            own = self._in_transit.pop(fragment)
            if not own.is_void:
                self._replica.take_back(own.change, self._is_late(own))
                self.changed += [each.place for each in own.change.buckets]

    def _adopt(self, state: State, tensors: Mapping[str, Message]) -> None:
        """Take the server's state, and check that the copy of its model is right."""
        if not state.pace.has_same_rounds(self.state.pace):
            self._take_back(self._in_transit.keys())
            self._has_open_rounds = False
            self._measured.pop("delay", None)
            self._coding = self._replica.make_coding(self._method, state.pace)
        self._take_back(self._packer.read_notices(state, tensors))
        self.state = state
        at_once = isinstance(state, Welcome) or state.is_last
        is_right = self._copy_check.is_right(self._replica.common, state.checksum, at_once)
        if not is_right or (state.is_last and compute_crc(self.common) != state.crc):
            self._link.log(Problem("this worker's copy of the model is not the server's, so it gets the whole model"))
            self._wants_model = True
            self._link.send(Packet(WantsModel()))
            return
        self._wants_model = False
        if state.is_last:
            self._load_common()
            self._link.send(Packet(Farewell(stays=self.stays)))
        elif state.faults > self._faults:
            self._recover(state.faults, "the server has left out an update of this worker, whose numbers are wrong")

    def _recover(self, faults: int, why: str) -> None:
        """Continue from the common model after a fault, or raise if that has not helped before."""
        if self._good_changes >= 2 * self.state.pace.fragments + 1:
            self._recent_faults = 0
        self._recent_faults += 1
        self._good_changes = 0
        self._faults = faults
        if self._recent_faults > _MOST_RELOADS:
            raise RunError(
                f"step {self.state.step}: {why}, although it has reloaded the run's model {_MOST_RELOADS} times",
                f"replace this machine; if all workers fail alike, {NOT_FINITE}, or leave out any `outlier_ratio`",
            )
        self._link.log(Problem(f"step {self.state.step}: {why}; it reloads the run's model, and resets its optimizer"))
        self.reload()

    def reload(self) -> None:
        """Continue from the common model, with a new state of the optimizer."""
        self.discard_steps()
        self.reloads += 1

    def discard_steps(self) -> None:
        """Give up all steps that no round has taken."""
        self._in_transit = {fragment: each._replace(is_void=True) for fragment, each in self._in_transit.items()}
        self._replica.forget_changes()
        self._packer.forget_steps(self._describe()["made"])
        self._load_common()

    def _load_common(self) -> None:
        """Replace this worker's model by the common one."""
        self._replica.load_common()
        self._model.write_extras({name: self.common[name] for name in (STATISTICS, BUFFERS)})
        self.changed.append(slice(0, len(self._replica.common)))


def _find_seconds_per_byte(arrival: Arrival) -> float:
    return max(arrival.seconds, 1e-9) / max(1, arrival.packet.count_bytes())  # 0 would mean no measurement

"""The server of parties with `privacy`, which loses no step that they have paid for.

A round needs three parties with the same steps, and comes only now and then. If it fails, or a party is missing, the
server takes the weights of the party that has had the most noisy sums, and gives them to all.
"""

from __future__ import annotations

from pydantic import ValidationError
from torch import Tensor

from quorate.core.trees import Tree, leaf
from quorate.loops.federation.parties.private_meetings import PrivateMeetings
from quorate.loops.federation.questions import Tensors, Waiting, read_bytes
from quorate.loops.federation.server.parties import PartiesObserver, PartiesServer
from quorate.loops.federation.setup import Setup
from quorate.loops.federation.worker.paid_model import PAID_MODEL, Origin
from quorate.programs.rounds.coding import read_message
from quorate.programs.rounds.messages import PARAMETERS, Arrival, InvalidMessage, Packet, Schedule, Term, Update
from quorate.programs.rounds.record import Record
from quorate.programs.rounds.rule import Round


class PrivateServer(PartiesServer):
    """See `PartiesServer`."""

    _meetings_type = PrivateMeetings

    def __init__(
        self, setup: Setup, observer: PartiesObserver, now: float, training: int, saved: tuple[Record, Tree] | None
    ) -> None:
        self._offers: dict[int, int] = {}  # the sums in the weights that each present party keeps
        self._failed: dict[int, int] = {}  # those of an offer that it has not kept
        self._fetching: Waiting[None] | None = None
        self._stored_counts = 0
        self._first_version = 0
        super().__init__(setup, observer, now, training, saved)

    @property
    def _private(self) -> PrivateMeetings:
        assert isinstance(self._meetings, PrivateMeetings)
        return self._meetings

    def _begin(self, record: Record, state: Tree) -> None:
        super()._begin(record, state)
        self._fetching = None
        self._last_round = record.version
        self._first_version = 0  # that a term may name

    def leave(self, worker: int) -> None:
        """Also forget its offer."""
        super().leave(worker)
        self._offers.pop(worker, None)
        self._failed.pop(worker, None)

    def receive(self, worker: int, arrival: Arrival) -> None:
        """Also note which weights a party offers."""
        header = arrival.packet.header
        standing = header.standing if isinstance(header, Term | Update) and worker in self._present else None
        if standing is not None and standing.kept != self._failed.get(worker):
            self._offers[worker] = standing.kept
        if isinstance(header, Term) and standing is not None and standing.version < self._first_version:
            return  # it has crossed a new welcome, so its party no longer waits for an answer
        super().receive(worker, arrival)

    @property
    def lacks_paid_steps(self) -> bool:
        """Whether a party offers weights with more sums than the server's."""
        return not self.record.is_over and max(self._offers.values(), default=0) > self.record.sums

    def advance(self, now: float) -> list[tuple[int, Packet]]:
        """Also fetch the paid steps, and store the run's noise before any party has paid for it."""
        if not self.has_model:
            return super().advance(now)
        meetings = self._private
        self._questions.now = now
        self._continue_fetching()
        packets = super().advance(now)
        is_busy = meetings.is_intact or meetings.is_adding or self._settling is not None
        if self._fetching is None and self.lacks_paid_steps and not is_busy:
            self._fetching = self._fetch()
            self._continue_fetching()
        if meetings.is_intact and self._stored_counts != len(self.record.counts):
            self._stored_counts = len(self.record.counts)
            self._observer.note_model(self.record, self.model.get_state(), None)
        outbox, self._outbox = self._outbox, []
        return packets + outbox

    def _continue_fetching(self) -> None:
        if self._fetching is not None and not self._private.is_adding:
            next(self._fetching, None)
        self._private.is_held = self._fetching is not None

    def _take_round(self, now: float) -> Round | None:
        """End no round after which the parties would give up a paid step."""
        round = None if self._fetching is not None else super()._take_round(now)
        if round is None:
            return None
        sums = self.record.sums
        if round.totals:
            updates = [each.update for each in round.contributions[0].values() if each.change is not None]
            sums = min(0 if each.standing is None else each.standing.sums for each in updates)
        if max(self._offers.values(), default=0) > sums:
            self._fetching = self._fetch()
            self._continue_fetching()
            return None
        self.record.sums = sums
        self._last_round = self.record.version + 1
        return round

    def _fetch(self) -> Waiting[None]:
        """Begin the rounds anew, from the best weights that a party gives."""
        while self.lacks_paid_steps:
            worker = max(self._offers, key=self._offers.__getitem__)
            offer = self._offers[worker]
            reply = yield from self._questions.ask(worker, PAID_MODEL, {}, self._private.patience)
            found = None if reply is None or isinstance(reply, str) else self._read_reply(worker, reply)
            if found is not None:
                self._take_weights(worker, *found)
                return
            if self._offers.pop(worker, None) is not None:
                self._failed[worker] = offer
        self._begin_again(self.record.model_copy(deep=True), self.model.get_state())

    def _read_reply(self, worker: int, reply: Tensors) -> tuple[Origin, Tensor] | None:
        record = self.record
        try:
            origin = Origin.model_validate_json(read_bytes(reply, PAID_MODEL))
            (parameters,) = read_message(reply, PARAMETERS, (self._method.templates[PARAMETERS],))
        except (InvalidMessage, ValidationError):
            self._observer.note_problem(worker, "fault", "has sent weights of another form, which are not used")
            return None
        is_newer = (origin.training, origin.generation) == (record.training, record.generation)
        is_newer &= origin.sums > record.sums
        return (origin, parameters) if is_newer and parameters.isfinite().all() else None

    def _take_weights(self, worker: int, origin: Origin, parameters: Tensor) -> None:
        record = self.record.model_copy(deep=True)
        name = self._observer.name(worker)
        self._observer.log(f"step {origin.step}: `{name}` has given the weights with the last paid steps")
        state = dict(self.model.get_state())
        state["model"] = {**self.model.tensors, PARAMETERS: parameters}
        if "exact" in state and self._last_round <= origin.version <= record.version:
            left_out = leaf(state, "exact") - self.model.tensors[PARAMETERS]  # by the codec, and so not in the weights
            state["exact"] = left_out.add_(parameters)
        else:
            state.pop("exact", None)
        record.sums = origin.sums
        record.step = max(record.step, origin.step)
        schedule = record.scripts.schedule or Schedule()
        place = {"step": record.step, "clock": max(schedule.clock, origin.clock)}
        record.scripts.schedule = schedule.model_copy(update=place)
        self._begin_again(record, state)

    def _begin_again(self, record: Record, state: Tree) -> None:
        last_round = self._last_round
        record.version += 1
        record.pace = record.pace.model_copy(update={"number": record.pace.number + 1})  # which drops all updates
        self._begin(record, state)
        self._last_round = last_round
        self._first_version = record.version
        self._observer.note_model(record, self.model.get_state(), None)

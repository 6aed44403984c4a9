"""A party's sums through the server. Its first process talks to the server, and the others follow."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from quorate.core.errors import RunError
from quorate.core.layout import Layout
from quorate.core.messages import Message
from quorate.core.terminal import escape_line
from quorate.loops.federation.masks.holder import Holder, add_masks
from quorate.loops.federation.masks.words import encode_numbers
from quorate.loops.federation.parties import terms
from quorate.loops.federation.parties.coded import TermCode, find_sparse_rows
from quorate.loops.federation.parties.worker import PartyWorker
from quorate.loops.node.team import Team
from quorate.loops.parties.sums import Summed
from quorate.loops.script.clock import Clock
from quorate.programs.rounds.coding import read_message
from quorate.programs.rounds.messages import MOST_PARTS, InvalidMessage, Noise, Packet, Term, Topic, Total

_MOST_OBJECTIONS = 3
_PIECES = 8  # of a model, so that its masked numbers fit into a packet
_SHORTEST_PIECE = 1 << 14  # entries, for which a packet of any model has room
_NOT_COUNTED = (
    "a party is missing, so the parties can't count their rows and batches; with masks, that needs all of them",
    "start the missing party, and then this one again",
)

Run = Callable[[Callable[[PartyWorker], Coroutine[Any, Any, Any]]], Any]
"""Runs a call of the worker on the first process, lets the others follow its news, and returns its JSON result."""


class _Answer(NamedTuple):
    """What all processes of a party learn of a step's sum; see `Summed`."""

    position: float | None = None
    parties: int = 0
    numbers: Sequence[float] = ()
    has_overflow: bool = False
    is_alone: bool = False


def _read_numbers(total: Total, packet: Packet, template: Tensor) -> list[float]:
    """Return the exact sums of a total; [] if it has no sum."""
    if not total.parties:
        return []
    numbers: list[float] = read_message(packet.tensors, terms.NUMBERS, (template,))[0].tolist()
    return numbers


class ServerSums:
    """See `Sums`.

    Args:
        counts: The answers of `count`, which the worker passes on to a new server.
    """

    def __init__(
        self, run: Run, team: Team, clock: Clock, has_masks: bool, counts: dict[str, tuple[float, ...]]
    ) -> None:
        self.run = run
        self._team = team
        self._clock = clock
        self.has_masks = has_masks
        self.hides_weights = has_masks
        self._counts = counts
        self.holder: Holder | None = None
        """The keys of the first process, if it masks its terms."""
        self._committee = 0
        self._holders: Tensor | None = None
        self._sequence = 0
        self._parties = 0  # of the roll
        self._bits: int | None = None
        self.seat: tuple[int, int] | None = None
        """This party's number in the last roll, and the size of that roll."""
        self.gains_nothing = False
        """Whether the server has found that the roll's steps are faster if each worker makes them alone."""
        self.is_alone = False
        """Whether they make the present step so. Their values are then equal, and need not be sent."""
        self.members: set[str] = set()
        """The names of the parties, as the server has given them."""
        self._calls_roll = False
        self._objections = 0
        self._values: Tensor | None = None  # of the last total, on the first process
        self.position: float | None = None
        """The clock of the furthest parties before the present step, if a total has told it."""
        self.report: Callable[[], Mapping[str, Any]] = dict
        """Returns the fields of a step's term that tell the server how the parties train."""
        self.get_position: Callable[[], tuple[int, int] | None] = lambda: None
        """Returns the field `position` of a term."""

    def make_term(self, worker: PartyWorker, topic: Topic, **fields: Any) -> Term:
        """Return the next term."""
        self._sequence += 1
        clock = self._clock.time + self._clock.credit if self._clock.is_used else 0.0
        fields |= {"step": worker.step, "clock": clock, "position": self.get_position()}
        return Term(sequence=self._sequence, topic=topic, committee=self._committee, **fields)

    def pack(
        self, term: Term, numbers: Tensor, values: Tensor | None = None, spacing: float | None = None
    ) -> dict[str, Message]:
        """Return the tensors of a term, with masks if the run has them."""
        if self.holder is None:
            tensors: dict[str, Message] = {terms.NUMBERS: (numbers.float() if term.topic == "step" else numbers,)}
            if values is not None:
                tensors[terms.VALUES] = terms.take_values(values, spacing)
            return tensors
        if self._holders is None:  # the server answers with their keys
            return {}
        words: Message = (numbers.clone() if term.topic == "tally" else encode_numbers(numbers),)
        if values is not None:
            words += (terms.take_words(values, term),)
        return {terms.MASKED: add_masks(words, terms.compute_subject(term), self._holders, self.holder.begin_upload())}

    async def ask(self, worker: PartyWorker, term: Term, tensors: Mapping[str, Message]) -> tuple[Total, Packet] | None:
        """Send a term, and return its total; see `PartyWorker.ask`."""
        packets = await worker.ask([Packet(term, tensors)])
        return None if packets is None else (self._read_total(packets[0]), packets[0])

    def _read_total(self, packet: Packet) -> Total:
        """Return the header of a total, and keep the keys that have come with it."""
        total = packet.header
        assert isinstance(total, Total)
        self.members.update(total.members)
        if terms.HOLDERS in packet.tensors:
            if [(each.dtype, each.dim()) for each in packet.tensors[terms.HOLDERS]] != [(torch.uint8, 2)]:
                raise InvalidMessage("keys of another form")
            self._holders = packet.tensors[terms.HOLDERS][0].clone()
            self._committee = total.committee
        return total

    def count(
        self, name: str, numbers: Sequence[float], bids: Sequence[float] = (), is_needed: bool = True
    ) -> Sequence[float] | None:
        """See `Sums`, and `Term` for the bids; `is_needed`: a run that goes on must have the sum."""
        own = torch.tensor(numbers, dtype=torch.float64, device="cpu")
        like = own.new_empty(len(own) + len(bids))

        async def ask(worker: PartyWorker) -> tuple[list[float], bool]:
            while True:
                term = self.make_term(worker, "count", numbers=len(own), name=name, bids=tuple(bids))
                answer = await self.ask(worker, term, self.pack(term, own))
                if answer is not None and not answer[0].repeats:
                    return [answer[0].parties, *_read_numbers(*answer, like)], worker.is_over

        found, is_over = self.run(ask)
        if found[0]:
            if any(found[1 + len(own) :]) or not bids:
                self._counts[name] = tuple(found)
            return tuple(found)
        if is_needed and not is_over:
            raise RunError(*_NOT_COUNTED)
        return None

    def average_at_end(self, tensors: Mapping[str, Tensor], is_preferred: bool) -> bool:
        """Overwrite the first process's tensors with the results of their sums; return whether all have had one.

        Args:
            is_preferred: Whether this worker's values count also if there is a sum without them.
        """

        async def ask(worker: PartyWorker) -> bool:
            length = max(_SHORTEST_PIECE, worker.method.layout.numel // _PIECES)
            for name, tensor in sorted(tensors.items()):
                flat = tensor.flatten().to("cpu", torch.float64, copy=True)
                for number, piece in enumerate(flat.split(length)):
                    if not await self._average_piece(worker, f"{name} {number:08x}", piece, is_preferred):
                        return False
                tensor.copy_((flat if tensor.is_floating_point() else flat.round_()).view(tensor.shape))
            return True

        return bool(self.run(ask))

    async def _average_piece(self, worker: PartyWorker, name: str, piece: Tensor, is_preferred: bool) -> bool:
        is_usable = bool(piece.abs().max() <= terms.LARGEST_NUMBER)
        for attempt, is_sent in enumerate([is_usable and is_preferred, is_usable]):
            answer = None
            while answer is None or answer[0].repeats:
                term = self.make_term(worker, "count", numbers=len(piece) * is_sent, name=f"{name} {attempt}")
                answer = await self.ask(worker, term, self.pack(term, piece.clone()) if is_sent else {})
            total, packet = answer
            if total.parties:
                torch.div(read_message(packet.tensors, terms.NUMBERS, (piece,))[0], total.parties, out=piece)
                return True
        return False

    def call_roll(self) -> bool:
        """Join the parties that share gradients, if that is due; return whether the roll is a new one."""

        async def ask(worker: PartyWorker) -> tuple[float | None, tuple[int, int] | None]:
            if not await self._needs_roll(worker):
                return None, None
            while worker.shares_gradients and not worker.averager.called.is_final:
                total = await self._ask_for_roll(worker)
                if total is None:
                    continue
                if total.is_skipped:
                    worker.is_step_skipped = True
                    return total.clock, None
                if total.seat >= total.parties:
                    raise InvalidMessage(f"the seat {total.seat} in a roll of {total.parties}")
                worker.join_roll(total)
                self._parties = total.parties
                self._bits = total.bits
                self._calls_roll = False
                return total.clock, (total.seat, total.parties)
            return None, None

        self.position, seat = self.run(ask)
        if seat is not None:
            self.seat = (seat[0], seat[1])
            self.gains_nothing = False
        return self.position is not None

    async def _needs_roll(self, worker: PartyWorker) -> bool:
        return self._calls_roll or not worker.is_in_roll

    async def _ask_for_roll(self, worker: PartyWorker) -> Total | None:
        """Return the answer to one wish to join the roll; None if it has to be repeated."""
        answer = await self.ask(worker, self.make_term(worker, "roll"), {})
        return None if answer is None else answer[0]

    def ask_to_divide(self) -> bool:
        """Ask for shared gradients of divided steps; return whether the server has decided on its pace."""

        async def ask(worker: PartyWorker) -> bool:
            return await self.ask(worker, self.make_term(worker, "divide"), {}) is not None

        return bool(self.run(ask))

    def make_code(self, layout: Layout, sparse: Sequence[int], numbers: int, device: torch.device) -> TermCode | None:
        """Return the code for the present roll, given the length of a step's exact numbers; None on other processes."""
        if self._bits is None:
            return None
        return TermCode(layout, sparse, self._bits, min(MOST_PARTS, numbers), device)  # each term needs a number

    def add(
        self,
        name: str,
        numbers: Tensor,
        values: Tensor | None,
        spacing: float | None,
        is_fault: bool,
        is_scaled: bool,
        noise: Noise | None = None,
        code: TermCode | None = None,
    ) -> Summed:
        """See `Sums`. A term whose total is lost is not sent again, since two sums might then differ by it alone."""
        is_fault |= not numbers.abs().max() <= terms.LARGEST_NUMBER
        kept = None
        if self.is_alone and values is not None:
            kept = (values.zero_() if is_fault else values).to(torch.float32, copy=True)
            values.zero_()  # nothing of them is left out
            values = code = None
        # A key holder's reply would wait behind its further parts, so masked terms gain nothing from them.
        parts = [terms.Part(numbers, values)] if self.hides_weights else terms.split(numbers, values)
        if code is not None:
            parts = [terms.Part(each, None) for each in numbers.tensor_split(len(code))]

        def make_packets(worker: PartyWorker) -> Iterator[Packet]:
            common = {"name": name, "roll": worker.roll, "parties": self._parties, "parts": len(parts)}
            common |= {"is_fault": is_fault, "is_scaled": is_scaled, **self.report()}
            common |= {"is_exact": spacing is None, "noise": noise}
            if common.get("divides"):  # the time of a party with its own data might tell of its batch
                common["step_seconds"] = worker.last_step_seconds
            for part, (exact, rounded) in enumerate(parts):
                entries = 0 if rounded is None else len(rounded)
                common["coded"] = None if code is None else code.describe(part)
                term = self.make_term(worker, "step", part=part, numbers=len(exact), entries=entries, **common)
                tensors = {} if is_fault else self.pack(term, exact, rounded, spacing)
                if code is not None and values is not None and not is_fault:
                    tensors[terms.VALUES] = code.encode(part, values)
                yield Packet(term, tensors)

        async def ask(worker: PartyWorker) -> _Answer:
            if worker.is_step_skipped:
                return _Answer(self.position)
            if not self.count_roll(worker):
                return _Answer()
            packets = await worker.ask(make_packets(worker))
            if packets is None:
                return _Answer()
            totals = [self._read_total(each) for each in packets]
            self._follow(worker, totals)
            first = totals[0]
            # If a party has left between two parts, its weight would be in the sum without all of its values.
            if not first.parties or any(each.parties != first.parties for each in totals):
                return _Answer(first.clock, has_overflow=any(each.has_overflow for each in totals))
            sums, self._values = terms.join(packets, parts, is_exact=spacing is None)
            if code is not None and values is not None:
                self._values = code.decode(packets, values).float().mul_(first.parties)
            return _Answer(first.clock, first.parties, sums.tolist(), is_alone=first.is_alone)

        answer = _Answer(*self.run(ask))
        self.position = answer.position
        if not answer.parties:
            return Summed(0, has_overflow=answer.has_overflow)
        self.gains_nothing |= answer.is_alone
        summed, self._values = self._values, None
        if values is not None:
            if summed is None:  # the first process keeps the residual
                summed = torch.zeros_like(values.zero_(), dtype=torch.float32)
            self._team.follow_tensors([summed])
        elif kept is not None:
            summed = kept.mul_(answer.parties)
            self._team.follow_tensors([summed])  # only the first process's values have the weight that it has sent
        sums = torch.tensor(answer.numbers, dtype=torch.float64, device="cpu")
        return Summed(answer.parties, sums, summed)

    def count_roll(self, worker: PartyWorker) -> int:
        """Return the parties of the present step's sums; 0 if `add` would send nothing."""
        if worker.is_step_skipped or not worker.is_in_roll or worker.averager.called.is_final:
            return 0
        return self._parties

    def _follow(self, worker: PartyWorker, totals: Sequence[Total]) -> None:
        for total in totals:
            self._calls_roll |= total.calls_roll
            worker.is_round_called |= total.calls_round
            worker.is_step_skipped |= total.is_skipped
            worker.step = max(worker.step, total.step)
        note = totals[0].note
        self._objections = self._objections + 1 if note else 0
        if self._objections == _MOST_OBJECTIONS:
            raise RunError(
                f"this party can't share gradients: {escape_line(note)}", "run the same script at all parties"
            )


class CodedSums:
    """The sums of one optimizer's gradients, in the code of `quorate.exchange.coded`; see `GradientCode`."""

    def __init__(self, sums: ServerSums, layout: Layout) -> None:
        self._sums = sums
        self._layout = layout
        self._sparse: Sequence[int] = ()
        self._code: TermCode | None = None

    def describe(self, gradients: Tensor) -> list[bool]:
        """Return whether each tensor's gradient is sparse."""
        return find_sparse_rows(self._layout, gradients)

    def restart(self, sums: Sequence[float]) -> None:
        """Begin new buckets. A worker without a share of the step has only zeros, so any worker's word counts."""
        self._sparse = [position for position, each in enumerate(sums) if each > 0.5]
        self._code = None

    def add(self, name: str, numbers: Tensor, values: Tensor, is_fault: bool, is_scaled: bool) -> Summed:
        """Add up a step's terms."""
        if self._code is None:
            self._code = self._sums.make_code(self._layout, self._sparse, len(numbers), values.device)
        return self._sums.add(name, numbers, values, None, is_fault, is_scaled, code=self._code)

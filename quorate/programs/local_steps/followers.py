"""The averagers of a process group in which some workers follow; `roster` describes the roles.

The followers' common model is the *trail*: a copy of the average that catches up with it one fragment at a time. All
leaders compute the same trail, and each sends it to some followers, in equal pieces with each round. A follower answers
each fragment with its change, which the owners of its shards add to their next mean.

A follower also gets the numbers of each round. So it has the leaders' clock, passes the same steps, and meets them in
the script's own collectives. It only sits out the steps that they have finished already.

The trail is the only model that all workers have, so checkpoints hold it in place of the average.
"""

from __future__ import annotations

import struct
from collections.abc import Collection, Sequence
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor

from quorate.core.flat_views import write_slice
from quorate.core.messages import Message, size_in_bytes
from quorate.core.prng import StepContext
from quorate.core.tensor_files import iterate_bytes
from quorate.core.trees import Tree
from quorate.exchange.exchange import Exchange
from quorate.programs.local_steps.agreement import measure_agreement
from quorate.programs.local_steps.fragments import Fragment, Outgoing
from quorate.programs.local_steps.remainders import view_unrounded
from quorate.programs.local_steps.roster import Roster
from quorate.programs.local_steps.routes import Outcome, ReduceScatter
from quorate.programs.local_steps.stream_averager import StreamAverager
from quorate.programs.scaling.measure import Measured
from quorate.programs.scaling.rounds import Rounds
from quorate.training.training import Training

_ROUND = struct.Struct("<ddd?H")  # the agreement's two numbers, the rate, whether a check is due, the number of rates
_CHANGE = struct.Struct("<d?")  # its stretch, and whether its worker wants a check
_MOST_LAGS = 4  # times its planned lag that a follower may be behind; this bounds the memory of its queue


def _join(messages: Sequence[Message]) -> bytes:
    return b"".join(piece for message in messages for each in message for piece in iterate_bytes(each))


def _split(data: bytes | bytearray, templates: Sequence[Message]) -> list[Message]:
    """Invert `_join`."""
    left = memoryview(data)

    def take(like: Tensor) -> Tensor:
        nonlocal left
        size = size_in_bytes((like,))
        own = bytearray(left[:size])  # aligned, and writable
        left = left[size:]
        return torch.frombuffer(own, dtype=like.dtype).view(like.shape)

    return [tuple(map(take, each)) for each in templates]


def _take_average(local: Tensor, average: Tensor) -> None:
    write_slice(local, slice(0, len(average)), average)


class _RosterAverager(StreamAverager):
    """What both roles have in common; `node` is that of all real workers."""

    _route: ReduceScatter

    def __init__(
        self, node: Any, training: Training, exchange: Exchange, rounds: Rounds, own: Tree, average: Tensor
    ) -> None:
        self._everyone = node
        self._roster: Roster = node.crew.roster
        leaders = self._roster.leaders
        among_leaders: Any = SimpleNamespace(
            rank=leaders.index(node.rank) if node.rank in leaders else 0,
            size=len(leaders),
            between_gpus=getattr(node, "between_gpus", False),
            compute=node.compute,
            spawn=node.spawn,
            _open_hops=partial(node._open_hops, leaders),
        )
        super().__init__(among_leaders, training, exchange, replace(rounds, scatter=True), own, average)
        self._hosts = {each: leaders[number % len(leaders)] for number, each in enumerate(self._roster.followers)}
        self._queues = node._open_queues()
        self._begin_series()

    def _begin_series(self) -> None:
        self._queues.begin_series()
        self._count = 0  # of rounds

    def _take_turn(self) -> tuple[int, int]:
        """Count a round, and return the fragment of the trail that travels with it, and the number of its piece."""
        turn, piece = divmod(self._count, self._roster.spacing)
        self._count += 1
        return turn % len(self._fragments), piece

    def _list_contexts(self, fragment: Fragment, step: int) -> list[StepContext]:
        return [StepContext(step, 0, 1, self._rand) for _ in fragment]

    def own_state(self) -> Tree:
        """Leave out the messages in transit, which are changes of another model than a checkpoint's."""
        return {**super().own_state(), "sent": {}}


class LeaderAverager(_RosterAverager):
    """Averages with the other leaders, and serves the followers."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._trail = self.average.clone()
        self._guests = [each for each, host in self._hosts.items() if host == self._everyone.rank]
        self._leaving = (Outgoing([], []), b"")
        self._pair_agreement = 1.0  # of a single leader with its followers
        self._last_changes: dict[int, tuple[int, list[Message]]] = {}  # by fragment, each after its sender

    def _begin_series(self) -> None:
        super()._begin_series()
        self._taken = dict.fromkeys(self._roster.followers, 0)
        self._late: list[list[tuple[list[Message], float]]] = [[] for _ in self._fragments]

    def send(self, fragment: int, step: int) -> None:
        """Start the round of a fragment, with the followers' changes that have arrived."""
        for messages, weight in self._late[fragment]:
            at = StepContext(step, 0, 1, self._rand)
            self._residuals |= self._route.add_late(self._fragments[fragment], messages, weight, self._residuals, at)
        self._late[fragment] = []
        size = self._node.size
        # Each step counts once, so the leaders' mean is shortened by the followers' share.
        self._start(fragment, step, [1 / size] * size, self.decision.stretch * self.decision.worth / size)
        if size == len(self._taken) == 1:
            self._last_changes[fragment] = (self._everyone.rank, self._in_transit[fragment].sent)

    async def receive(self, fragment: int, sent: int, step: int) -> None:
        """Merge a fragment, and pass the round on."""
        outcome = await self._merge_fragment(fragment)
        self._read_notes(outcome)
        measured = self._measure(outcome)
        self._add_round(fragment, measured, self.rate or 0.0)
        rates = outcome.notes[0][:-1]
        numbers = _ROUND.pack(measured.agreement, measured.square, self.rate or 0.0, self.is_check_due, len(rates))
        self._tell_guests(numbers + _join([(rates,)]) + self._advance_trail(step))
        for follower in self._taken:
            await self._take_changes(follower, step)

    def _measure(self, outcome: Outcome) -> Measured:
        measured = super()._measure(outcome)
        if self._node.size == 1:
            return measured._replace(agreement=self._pair_agreement, workers=2)
        return measured

    def _tell_guests(self, data: bytes) -> None:
        self._everyone.count_call()
        for each in self._guests:
            self._queues.send(each, data)

    def _advance_trail(self, step: int) -> bytes:
        """Return the next piece of the trail; with the last one, its fragment takes effect."""
        number, piece = self._take_turn()
        if not piece:
            self._leaving = self._encode_trail(self._fragments[number], step)
        change, data = self._leaving
        pieces = self._roster.spacing
        if piece == pieces - 1:
            self._apply_to_trail(self._fragments[number], change, step)
        return data[len(data) * piece // pieces : len(data) * (piece + 1) // pieces]

    def _encode_trail(self, fragment: Fragment, step: int) -> tuple[Outgoing, bytes]:
        change = fragment.encode(self.average, self._trail, self._list_contexts(fragment, step))
        if not self._guests:
            return change, b""
        change.wait()
        return change, _join(change.messages)

    def _apply_to_trail(self, fragment: Fragment, change: Outgoing, step: int) -> None:
        for bucket, message, at in zip(fragment, change.kept, self._list_contexts(fragment, step), strict=True):
            self._trail[bucket.place] += bucket.decode(message, at).to(self._trail.device)

    async def _take_changes(self, follower: int, step: int) -> None:
        """Take a follower's changes that have arrived, and wait for those that are long overdue."""
        lag = self._roster.followers[follower].lag
        overdue = (self._count - _MOST_LAGS * lag / self._rounds.interval) / self._roster.spacing - 1
        while self._queues.has_message(follower) or self._taken[follower] < overdue:
            self.has_waited |= not self._queues.has_message(follower)
            data = await self._everyone._receive_queued(follower)
            number = self._taken[follower] % len(self._fragments)
            self._taken[follower] += 1
            stretch, wants_check = _CHANGE.unpack_from(data)
            self.wants_check |= wants_check
            shards = self._route.list_shards(self._fragments[number], self._node.rank)
            messages = _split(data[_CHANGE.size :], [each.template for _, each in shards])
            self._late[number].append((messages, self.decision.trust(lag) / self.decision.worth / stretch))
            if self._node.size == 1:
                self._compare(number, follower, messages, step)

    def _compare(self, number: int, follower: int, messages: list[Message], step: int) -> None:
        """Measure the agreement for a single leader, with the last change of another follower, or else with its own.

        Followers have the same model. The leader's is newer, so an oscillation may have turned round in between.
        """
        sender, other = self._last_changes.get(number, (follower, []))
        if len(self._taken) > 1:
            self._last_changes[number] = (follower, messages)
        if sender == follower:
            return
        at = StepContext(step, 0, 1, self._rand)
        pairs = []
        for position, shard in self._route.list_shards(self._fragments[number], 0):
            terms = [(tuple(each.cpu() for each in change[position]), 1.0, at) for change in (other, messages)]
            pairs.append(measure_agreement(shard, terms, is_unsigned=True))
        measured = Measured.add_up(pairs, 2)
        if measured.square:
            self._pair_agreement = measured.agreement

    async def finish(self, step: int, in_transit: Collection[int]) -> None:
        """Give all workers the same parameters; the followers' last changes are left out."""
        self._late = [[] for _ in self._fragments]
        await super().finish(step, in_transit)
        self._last_changes.clear()  # they have the final codec
        await self.hand_over(step)
        await self._write_models(_take_average)

    async def hand_over(self, step: int) -> None:
        """Bring the trail close to the average, and continue from the trail."""
        for fragment in self._make_final_fragments():
            change, data = self._encode_trail(fragment, step)
            self._tell_guests(data)
            self._apply_to_trail(fragment, change, step)
        # What the codec has left out stays in the leaders' parameters, and leaves with their next changes.
        await self._write_models(lambda _, average: average.copy_(self._trail))
        self._begin_series()

    def shared_state(self) -> Tree:
        """Return the trail."""
        return {"average": self._trail, "coming": {}}


class FollowerAverager(_RosterAverager):
    """Follows the trail, which is its `average`."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._host = self._hosts[self._everyone.rank]
        self._residuals = {}
        self._own_rates: Tensor | None = None

    def _begin_series(self) -> None:
        super()._begin_series()
        self._pieces = bytearray()
        self._unanswered: dict[int, Outgoing] = {}

    def is_behind(self) -> bool:
        """Return whether the leaders have ended the present round."""
        return bool(self._queues.has_message(self._host))

    def send(self, fragment: int, step: int) -> None:
        """Pass the beginning of a round."""
        self._everyone.count_call()  # by their counts, the workers tell who waits for whom
        assert self._script is not None
        self._own_rates = None
        if not self._script.laggards.sits_out:  # otherwise it may not have set its rates
            self._own_rates = self._script.rates.write()

    async def receive(self, fragment: int, sent: int, step: int) -> None:
        """Wait for the numbers of a round; when a fragment of the trail is complete, merge it, and answer."""
        data = await self._receive()
        agreement, square, rate, is_check_due, groups = _ROUND.unpack_from(data)
        self.is_check_due |= is_check_due
        self._add_round(fragment, Measured(agreement, square, max(2, self._node.size)), rate)
        rates = torch.tensor(struct.unpack_from(f"{groups}d", data, _ROUND.size), dtype=torch.float64, device="cpu")
        if self._script is not None and self._own_rates is not None:
            self._script.rates.compare([rates, self._own_rates], 1)
        self._pieces += data[_ROUND.size + rates.nbytes :]
        number, piece = self._take_turn()
        if piece == self._roster.spacing - 1:
            await self._merge(self._fragments[number], self._pieces, self._unanswered.get(number), step)
            self._pieces = bytearray()
            self._answer(number, step)

    async def _receive(self) -> bytearray:
        self._everyone.count_call()
        data: bytearray = await self._everyone._receive_queued(self._host)
        return data

    async def _merge(self, fragment: Fragment, data: bytearray, own: Outgoing | None, step: int) -> None:
        messages = _split(data, [each.template for each in fragment])
        contexts = self._list_contexts(fragment, step)
        await self._write_models(partial(fragment.merge_answer, answer=messages, own=own, contexts=contexts))

    def _answer(self, number: int, step: int) -> None:
        """Send a change. It stays in this worker's model for a cycle, or the next steps would repeat it."""
        fragment = self._fragments[number]
        local = view_unrounded(self.local, self._rounding)
        change = fragment.encode(local, self.average, self._list_contexts(fragment, step))
        fragment.wait_and_check(change, StepContext(step, 0, 1, self._rand))
        self._unanswered[number] = change
        header = _CHANGE.pack(self.decision.stretch, self.wants_check)
        for owner, rank in enumerate(self._roster.leaders):
            shards = self._route.list_shards(fragment, owner)
            parts = [fragment.buckets[position].cut(change.messages[position], each.place) for position, each in shards]
            self._queues.send(rank, header + _join(parts))

    async def finish(self, step: int, in_transit: Collection[int]) -> None:
        """Take the leaders' last model."""
        for _ in self._fragments:
            self._everyone.count_call()
        await self.hand_over(step)

    async def hand_over(self, step: int) -> None:
        """Continue from the leaders' average."""
        for fragment in self._make_final_fragments():
            await self._merge(fragment, await self._receive(), None, step)
        await self._write_models(_take_average)
        self._begin_series()

"""The server's side of secure aggregation: it carries out a protocol's requests between the replies of a round."""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial

import torch

from quorate.core.messages import Message
from quorate.federated import ClientFailure, Reply, Request, Server
from quorate.federated.backlog import find_backlog
from quorate.federated.client import uplink_context
from quorate.federated.member_cards import MemberCards
from quorate.federated.participants import IDENTITY, identity_fact
from quorate.federated.protected_updates import (
    LOSS_TOO_LARGE,
    MEASURE_TOO_LARGE,
    NAME,
    WEIGHT,
    ProtectedUpdates,
    Revealed,
)
from quorate.federated.round_settings import RoundSettings
from quorate.federated.rounding_monitor import RoundingMonitor
from quorate.federated.weight_unit import WeightUnit
from quorate.privacy.secure_aggregation import (
    KINDS,
    MAX_WEIGHT,
    InvalidUploads,
    NotRecoverable,
    Phase,
    Replies,
    Steps,
    Upload,
)

_POLL = 1.0  # seconds between two looks at clients that are busy
_ANNOUNCEMENT = "announcement"  # of the protocol, as clients remember it
_SUM = "sum"  # what the server has asked key holders to reveal, as it is found after a crash
_REASONS = 3  # number of refusals that an error message lists
_LEAST_LEVELS = {8: 1, 16: 1, 32: 2**10}  # of a weighted mean, by bits; stochastic rounding needs fewer


class SecureRounds:
    """Prepares clients, and reveals the sum of their updates.

    Args:
        server: the engine's `Server`.
        protected: how updates are encoded and protected.
        settings: the program's round settings; clients have `patience` seconds to reply to a protocol request.
        most: maximum number of updates in a sum.
        discounted: whether updates may be weighted by their staleness.
        accept: function that accepts or rejects a reply to a training request, and returns whether it was accepted.
    """

    def __init__(
        self,
        server: Server,
        protected: ProtectedUpdates,
        settings: RoundSettings,
        most: int,
        discounted: bool,
        accept: Callable[[Reply], bool],
    ) -> None:
        """Set up the server's side of secure aggregation, for sums of at most `most` updates."""
        self._server, self._protected, self._patience = server, protected, settings.patience
        self._weight = MAX_WEIGHT if discounted else 1
        self._terms = most * self._weight
        self.unit = WeightUnit(server, protected, discounted)
        self.backlog = find_backlog(server)
        self._accept, self._settled, self._stash = accept, self.backlog.settled, self.backlog.replies
        self._rounding = RoundingMonitor(protected.settings, settings.rounds)
        self._announcement: Mapping[str, Message] = {}
        self._last: tuple[Mapping[str, Message], Mapping[str, Message]] | None = None
        self._reasons: list[str] = []
        self.on_phase: Callable[[Phase, Replies], None] = lambda phase, replies: None
        """Is called with each phase of the protocol, and the replies to it."""
        self._cards = MemberCards(server)

    @property
    def per_round(self) -> bool:
        """Whether clients are prepared in each round."""
        return self._protected.protocol.per_round

    async def reply(self, until: float) -> Reply | ClientFailure | None:
        """Wait for the next reply to a training request; see `Server.reply`."""
        while True:
            reply = self._stash.popleft() if self._stash else await self._server.reply(until)
            if reply is None or isinstance(reply, ClientFailure) or reply.kind not in KINDS:
                return reply
            self._server.acknowledge(reply)  # it is late

    async def prepare(self, round: int, clients: Sequence[int]) -> Sequence[int]:
        """Set up clients for secure aggregation, and return the clients that can take part.

        Unless `per_round`, this is done once. Later calls handle members that have lost their keys.

        Raises:
            NotRecoverable: if too few clients can take part.
        """
        await self._distribute_key_cards(round)
        if self._announcement and not self.per_round:
            await self._renew_lost_keys(round)
            return clients
        if self.restore_announcement():
            return clients
        steps = self._protected.protocol.prepare(round, clients, self._server.size)
        able, announcement = await self._run_protocol(steps, round)
        self._set_announcement(announcement)
        return able

    def restore_announcement(self) -> bool:
        """Use the announcement from before a restart, as clients accept no other one; return whether there is one."""
        noted = None if self.per_round else self._server.noted(_ANNOUNCEMENT)
        if noted is None:
            return False
        content = {name: bytes.fromhex(text) for name, text in json.loads(noted).items()}
        self._announcement = {
            name: (torch.frombuffer(bytearray(content[name]), dtype=torch.uint8).view(message[0].shape),)
            for name, message in self._protected.announcement.items()
        }
        self._last = None
        return True

    def _set_announcement(self, announcement: Mapping[str, Message]) -> None:
        """Use a new protocol announcement for training requests, and store it durably unless it is per round."""
        self._announcement, self._last = announcement, None
        if not self.per_round:
            announced = {name: message[0].numpy().tobytes().hex() for name, message in announcement.items()}
            self._server.note(_ANNOUNCEMENT, json.dumps(announced))

    async def _renew_lost_keys(self, round: int) -> None:
        """Renew the announcement if key holders have lost their keys or are gone."""
        protocol, server = self._protected.protocol, self._server
        holders, gone = protocol.identities(self._announcement), server.gone()
        keys = {holder: server.facts(holder).get(IDENTITY) for holder in holders}
        lost = [
            holder
            for holder, identity in holders.items()
            if self.backlog.uncertain or holder in gone or keys[holder] not in (None, identity_fact(identity))
        ]
        if lost:
            steps = protocol.renew(self._announcement, lost, server.present(), server.size)
            announcement = await self._run_protocol(steps, round)
            if announcement is not self._announcement:
                self._set_announcement(announcement)
                await self._distribute_key_cards(round)  # a holder may have arrived since, with a new key
        self.backlog.uncertain = False

    async def _distribute_key_cards(self, round: int) -> None:
        """Send all clients the new, certificate-signed public keys of clients that have lost their old ones."""
        steps = self._cards.introduce()
        with suppress(StopIteration):
            phase = next(steps)
            while True:
                phase = steps.send(await self._run_phase(phase, round))

    def take_decision(self, reply: Reply) -> bool | None:
        """Remove and return the early decision on whether a reply was accepted; None if it has not been decided."""
        return self._settled.pop((reply.client, reply.round), None)

    def request(self, request: Request, clients: Collection[int] = ()) -> Request:
        """Return a training request with the data that clients need to protect their updates, constant within a round.

        Args:
            clients: the clients that receive the request.
        """
        if self._last is None or self._last[0] is not request.tensors:
            self._last = request.tensors, {**request.tensors, **self._announcement}
        numbers = {**request.numbers, **self._protected.numbers(self._terms, self.unit.fix(request.round, clients))}
        return Request(request.round, self._last[1], numbers, request.kind)

    def interrupted_replies(self, round: int, replies: Sequence[Reply]) -> list[Reply] | None:
        """Return the replies whose sum was being revealed when the server crashed; None if none was."""
        noted = json.loads(self._server.noted(_SUM) or "{}")
        if noted.get("round") != round:
            return None
        named = {(client, of) for client, of in noted["uploads"]}
        found = [reply for reply in replies if (reply.client, reply.round) in named]
        if len(found) < len(named):
            return None
        for reply in replies:
            if reply not in found:
                self._settled[reply.client, reply.round] = True
                self._stash.append(reply)
        return found

    async def reveal(self, round: int, replies: Sequence[Reply], discounts: Sequence[float] | None = None) -> Revealed:
        """Return the weighted mean of the updates.

        Args:
            round: number of the round, or version of the model.
            replies: the accepted replies.
            discounts: factors of their weights, in (0, 1]; rounded to multiples of 1 / MAX_WEIGHT.

        Raises:
            NotRecoverable: if too few clients reply, or their weights don't fit the sum's range.
        """
        self._last = None  # the broadcast, before the sum needs memory
        protected, server, most = self._protected, self._server, self._weight
        weights = [max(1, math.floor(most * each + 0.5)) for each in discounts or [1.0] * len(replies)]
        self._note_sum(round, replies)
        invalid = {each.client: why for each in replies if (why := self.unit.find_problem(round, each)) is not None}
        while True:
            valid = [
                (each, weight) for each, weight in zip(replies, weights, strict=True) if each.client not in invalid
            ]
            self._require_enough(len(valid), invalid)
            self._require_range(valid)
            uploads = [Upload(each.client, each.round, weight, partial(each.message, NAME)) for each, weight in valid]
            try:
                total = await self._run_protocol(
                    protected.protocol.recover(uploads, protected.words, server.size), round
                )
                break
            except InvalidUploads as error:
                invalid |= error.why
        own = [0.0 if reply.client in invalid else reply.numbers[WEIGHT] for reply in replies]
        counts = [weight * each for weight, each in zip(weights, own, strict=True)]
        entries, _ = protected.encodings(self._terms)
        self._rounding.observe(round, total[0], entries, [weight for _, weight in valid], sum(counts))
        first = replies[0]
        updates, loss, measure = protected.mean(
            total,
            sum(counts),
            self._terms,
            lambda name: uplink_context(protected.training, server.size, name, first.client, first.round),
        )
        flagged = {name for reply, _ in valid for name in reply.numbers}
        loss = math.nan if LOSS_TOO_LARGE in flagged else loss
        measure = math.nan if MEASURE_TOO_LARGE in flagged else measure
        return Revealed(updates, loss, measure, counts, most * sum(own), invalid)

    def _note_sum(self, round: int, replies: Sequence[Reply]) -> None:
        """Durably store which replies are being summed, so that the sum can be continued after a crash."""
        uploads = [[each.client, each.round] for each in replies]
        self._server.note(_SUM, json.dumps({"round": round, "uploads": uploads}))

    def _require_enough(self, count: int, invalid: Mapping[int, str]) -> None:
        """Refuse a sum of fewer updates than `min_clients`."""
        least = self._protected.settings.min_clients
        if count < least:
            why = f": {InvalidUploads(invalid).problem}" if invalid else ""
            raise NotRecoverable(
                f"{count} updates can be used, but `min_clients` is {least}{why}",
                f"start more clients, or begin anew with `min_clients = {max(2, count)}` in [privacy] for all",
            )

    def _require_range(self, replies: Sequence[tuple[Reply, int]]) -> None:
        """Refuse a sum of replies, with their integer weights, that could overflow, or that rounding would distort."""
        total = sum(weight * reply.numbers[WEIGHT] for reply, weight in replies)
        entries, _ = self._protected.encodings(self._terms)
        synchronous = 'name = "federated" and late = "drop" in [program]'
        if total > self._terms:
            raise NotRecoverable(f"the weights of {len(replies)} updates are too large for one secure sum", synchronous)
        if total * entries.levels < _LEAST_LEVELS[entries.bits]:
            raise NotRecoverable(
                f"the clients of this sum have so few samples, compared with the largest client, that their mean would"
                f" be rounded to multiples of {entries.limit / (total * entries.levels):.2g}",
                synchronous if entries.bits == 32 else "bits = 32 in [privacy]",
            )

    def _append_refusals(self, problem: str) -> str:
        """Append the clients' most recent refusals to an error message."""
        last = "; ".join(self._reasons[-_REASONS:])
        return f"{problem}; the last refusals: {last}" if last else problem

    async def _run_protocol[T](self, steps: Steps[T], round: int) -> T:
        """Run all phases of a protocol's generator, and return its result."""
        replies: Replies | None = None
        try:
            while True:
                phase = steps.send(replies)  # type: ignore[arg-type]
                await self._distribute_key_cards(round)
                replies = await self._run_phase(phase, round)
                self.on_phase(phase, replies)
        except StopIteration as end:
            result: T = end.value
            return result
        except NotRecoverable as error:
            self.backlog.uncertain = True
            raise NotRecoverable(self._append_refusals(error.problem), error.hint) from error

    async def _run_phase(self, phase: Phase, round: int) -> Replies:
        """Send the requests of a phase, and return the replies that arrive in time."""
        server, waiting = self._server, dict(phase.requests)
        pending, replies = set[int](), dict[int, Mapping[str, Message]]()
        like, until = self._protected.reply_like(phase.kind), server.now() + self._patience
        while (waiting or pending) and (phase.enough is None or len(replies) < phase.enough):
            self._send(phase.kind, round, waiting, pending)
            for client in () if phase.patient else waiting.keys() & set(server.gone()):
                del waiting[client]
                self._reasons.append(f"client {client} is disconnected")
            soon = min(until, server.now() + _POLL) if waiting else until
            reply = await server.reply(soon)
            if reply is None:
                if server.now() >= until:
                    break
                if server.now() < soon:  # no client works on a request
                    pending.clear()
                    if (
                        waiting
                        and not await server.arrivals(until if phase.patient else soon)
                        and server.now() >= until
                    ):
                        break
            elif reply.client not in pending or reply.round != round:
                if reply.client in waiting and not isinstance(reply, ClientFailure):  # it is free when that is settled
                    self._settled[reply.client, reply.round] = self._accept(reply)
                self._stash.append(reply)
            elif isinstance(reply, ClientFailure):
                pending.discard(reply.client)
                self._reasons.append(f"client {reply.client}: {reply.why}")
            elif reply.kind != phase.kind:
                self._stash.append(reply)
            else:
                pending.discard(reply.client)
                replies[reply.client] = {name: reply.message(name) for name in like}
                server.acknowledge(reply)
        server.release(sorted(pending), round)
        return replies

    def _send(self, kind: str, round: int, waiting: dict[int, Mapping[str, Message]], pending: set[int]) -> None:
        """Send requests to the clients that are not busy; clients with the same tensors share a broadcast."""
        present = set(self._server.present()) & waiting.keys()
        shared: dict[int, list[int]] = {}
        for client in sorted(present):
            shared.setdefault(id(waiting[client]), []).append(client)
        for clients in shared.values():
            # The time distinguishes repeated requests, whose replies would else count as received already.
            numbers = {"time": self._server.now()}
            self._server.ask(clients, Request(round, waiting[clients[0]], numbers, kind))
        for client in present:
            del waiting[client]
        pending |= present

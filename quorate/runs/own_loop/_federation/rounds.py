"""The server's rounds.

The fastest worker sets the pace. When it sends its update, the others are told to send what they have, and then skip
to its step. Where f workers may lie, each such decision needs f + 1 of them.
"""

from __future__ import annotations

import asyncio
import secrets
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any

from pydantic import BaseModel, ValidationError

from quorate.core.errors import Stopped
from quorate.core.files import to_json
from quorate.core.jsonl import append_line
from quorate.core.log import Problem
from quorate.core.messages import Message
from quorate.engines.grpc.broadcast import Broadcast
from quorate.engines.grpc.protocol import End, RequestState
from quorate.engines.grpc.server_storage import ServerStore, StoredReply
from quorate.engines.grpc.sessions import ClientSessions, SessionRules
from quorate.exchange.aggregators import configured_f
from quorate.federated import Request
from quorate.network.identity.credentials import ServerIdentity
from quorate.network.serialization import Blob
from quorate.runs.own_loop._federation.members import Member, Members
from quorate.runs.own_loop._federation.messages import (
    CONFIGURATION,
    DUE,
    MODEL,
    SCHEDULERS,
    TIMEOUTS,
    UPDATE,
    Instruction,
    Report,
)
from quorate.runs.own_loop._federation.outer_model import Contribution, OuterModel
from quorate.runs.own_loop._federation.setup import Setup

_TICK = 0.05  # seconds between two looks at uploads and deadlines
_SHORTEST_GRACE = 1.0  # seconds that a round waits for the updates that it has called for; or half its duration
_PATIENCE = 10.0  # seconds until slow workers are called, if a fixed `overlap` asks for a repeatable result
_RETURN_SECONDS = 5.0  # for running workers to find a server that has just started
_REMIND_SECONDS = 60.0
_OLDEST_UPDATE = 16  # rounds
_REMEMBERED = 1000  # checksums of generators, samplers and batches


class Record(BaseModel):
    """The state of a run besides its tensors.

    Args:
        training: A random number that tells this training's models from those of others.
        workers: The numbers of those that were connected at the end of the last round.
        pace: The pace of the workers' schedulers.
        checksums: Those of generators, samplers and first batches, each with the first process that had it.
    """

    setup: Setup
    training: int
    step: int
    seconds: float = 0.0
    is_over: bool = False
    workers: list[int] = []
    pace: dict[str, float] = {}
    checksums: dict[str, int] = {}


class Rounds:
    """Runs the rounds on the event loop; decoding and the outer step take a thread."""

    record: Record
    model: OuterModel

    def __init__(self, where: Path, store: ServerStore, identity: ServerIdentity, log: Callable[[str], None]) -> None:
        self.rules = SessionRules(store.run, CONFIGURATION, self._make_limits, TIMEOUTS, log)
        self.sessions = ClientSessions(len(identity.registry.clients), self.rules, store.reply_path)
        self.members = Members(self.sessions, identity, self._record_event)
        self.stopped: Stopped | None = None
        self._where = where
        self._store = store
        self._log = log
        self._started = time.monotonic()
        self._reminder = ("", 0.0)
        self._contributions: dict[int, Contribution] = {}
        self._blobs: dict[int, Blob] = {}
        self._grace = _SHORTEST_GRACE
        self._count_liars = cache(lambda size: configured_f(self.record.setup.settings.build_aggregator(size)))
        saved = store.checkpoint()
        if saved is not None:
            self.record = Record.model_validate(saved.facts)
            self.record.setup.settings.require_valid()
            self.model = OuterModel(self.record.setup, saved.state, saved.round)
            self.members.setup = self.record.setup
            self.members.has_begun = True
            log(f"the run has done {saved.round} rounds and {self.record.step} steps")

    async def train(self) -> None:
        """Run all rounds that are left, or raise `Stopped`."""
        if not self.members.has_begun:
            await self._begin()
        while not self.record.is_over:
            began = time.monotonic()
            await self._collect_updates()
            await self._finish_round(began)

    async def deliver_last_model(self) -> None:
        """Send all workers the last model; one that has been away for `reconnect_grace` seconds is given up."""
        for number in self.members.known:
            self.sessions.drop_request(number, "the training has ended")
        while any(map(self._lacks_last_model, range(len(self.sessions.clients)))):
            await self._send_models()
            await self._wait()

    def _lacks_last_model(self, number: int) -> bool:
        session = self.sessions.clients[number]
        if session.stream is not None:
            return True
        member = self.members.known.get(number)
        is_expected = number in self.record.workers if member is None else not member.has_last_model
        return is_expected and time.monotonic() < session.disconnected_at + TIMEOUTS.reconnect_grace

    async def _wait(self) -> None:
        """Wait a moment for an event, and process all that have happened."""
        timer = asyncio.get_running_loop().call_later(_TICK, self.sessions.changed.set)
        await self.sessions.changed.wait()
        timer.cancel()
        self.sessions.changed.clear()
        if self.stopped is not None:
            raise self.stopped
        self.members.refresh()
        while self.sessions.replies:
            reply = self.sessions.replies.popleft()
            if isinstance(reply, StoredReply):
                await self._receive(reply)

    async def _begin(self) -> None:
        """Get the first model from the worker that has the newest, or else the lowest number."""
        while not self.members.has_begun:
            present = self.members.present
            if self.members.setup is not None and present and not self.sessions.expects_reply():
                first = max((present[each] for each in sorted(present)), key=lambda each: each.version)
                missing = self.members.setup.settings.workers - len(present)
                if first.version < 0 and missing > 0:
                    self._remind(f"the run begins when {missing} more of its `workers` have joined")
                elif first.version < 0 or time.monotonic() > self._started + _RETURN_SECONDS:
                    self._send(first, MODEL, Blob({}, TIMEOUTS.chunk), 0)
            await self._wait()
        await asyncio.to_thread(self._commit)

    def _adopt_model(self, member: Member, reply: StoredReply) -> str | None:
        """Begin the run with a worker's model, or return why that is not possible."""
        setup = self.members.setup
        tensors = {spec.name: reply.message(spec.name)[0] for spec in reply.specs}
        if setup is None or self.members.has_begun:
            return None
        if tensors.keys() != setup.make_templates().keys() or not tensors["parameters"].isfinite().all():
            return "its model is incomplete or not finite"
        own = member.introduction
        self.model = OuterModel(setup, {"model": tensors}, max(0, own.version))
        self.record = Record(setup=setup, training=own.training or secrets.randbits(52) + 1, step=own.step)
        self.members.has_begun = True
        self._log(f"the run begins with the model of `{member.session.name}`; {setup.settings}")
        if own.step:
            self._log(Problem(f"that model has step {own.step}; the outer optimizer's state was lost, and is reset"))
        return None

    async def _collect_updates(self) -> None:
        """Wait until the round can end."""
        settings = self.record.setup.settings
        needed = settings.count_needed_updates()
        patience = 0.0 if settings.overlap is None else _PATIENCE
        began = time.monotonic()
        call_at = end_at = float("inf")
        while True:
            await self._send_models()
            await self._wait()
            now = time.monotonic()
            missing = [each for number, each in self.members.present.items() if number not in self._contributions]
            size = len(missing) + len(self._contributions)
            arrived = sum(self._ends_round(each.reply.numbers) for each in self._contributions.values())
            uploads = [each.session.reply for each in missing if each.session.reply is not None]
            arriving = sum(self._ends_round(each.header.numbers) for each in uploads)
            if arrived + arriving > self._count_liars(size):
                call_at = min(call_at, now + patience)
            if arrived > self._count_liars(size) and end_at == float("inf"):
                self._grace = max(_SHORTEST_GRACE, (now - began) / 2)
                end_at = max(now, call_at) + self._grace
            if now >= call_at:
                self._call_for_updates(missing)
            if size < needed:
                self._remind(f"step {self.record.step}: waiting for workers; a round needs {needed}, and has {size}")
            if len(self._contributions) < needed or self._expects_returns():
                continue
            is_due = end_at < float("inf") and not any(each.is_punctual for each in missing)
            if not missing or is_due or now > end_at:
                self._call_for_updates(missing)
                return

    def _expects_returns(self) -> bool:
        """Return whether workers may still be looking for this server after its restart."""
        is_new = time.monotonic() < self._started + _RETURN_SECONDS
        return is_new and any(each not in self.members.known for each in self.record.workers)

    def _ends_round(self, numbers: Mapping[str, float]) -> bool:
        """Return whether a reply comes from a worker that has made all steps of this round."""
        settings = self.record.setup.settings
        if settings.steps is None and numbers.get("is_done"):
            return True
        return numbers.get("step", 0) >= settings.find_next_boundary(self.record.step)

    def _call_for_updates(self, members: Sequence[Member]) -> None:
        for member in members:
            session = member.session
            if member.called_at is None and session.stream is not None and session.request is not None:
                member.called_at = time.monotonic()
                session.stream.send(RequestState(id=session.request.id, state="open", why=DUE))

    async def _finish_round(self, began: float) -> None:
        """Update the model, and write it to the disk before any worker sees it."""
        record = self.record
        settings = record.setup.settings
        used = [self._contributions[number] for number in sorted(self._contributions)]
        reports = [each.report for each in used]
        late = [each for number, each in self.members.present.items() if number not in self._contributions]
        for member in late:
            member.is_punctual = False
        liars = self._count_liars(len(used))
        reached = sorted((each.report.step for each in used), reverse=True)[liars]
        step = min(max(reached, record.step), settings.find_next_boundary(record.step))
        is_whole_period = step > record.step and step % settings.period == 0
        await asyncio.to_thread(self.model.update, used, is_whole_period)
        done = sum(each.is_done for each in reports)
        record.is_over = step == settings.steps or (done > liars and (settings.steps is None or not is_whole_period))
        record.step = step
        record.seconds += time.monotonic() - began
        record.workers = sorted(self.members.present)
        record.pace |= _find_median_pace(used, liars)
        await asyncio.to_thread(self._commit)
        self._log_round(used, late)
        for each in used:
            self.sessions.clients[each.reply.client].rounds += 1
            each.reply.path.unlink(missing_ok=True)
        self._contributions.clear()
        self._blobs.clear()

    def _commit(self) -> None:
        self._store.commit(self.model.version, self.model.get_state(), (), self.record.model_dump(mode="json"))
        self._store.flush()

    async def _send_models(self) -> None:
        """Send the model to each worker that has neither a request nor an update in this round."""
        record = self.record
        for number, member in sorted(self.members.present.items()):
            if member.session.request is not None or number in self._contributions or member.has_last_model:
                continue
            own = member.introduction
            version = member.version
            if own.checksum == self.model.checksum:
                version = self.model.version
            if version not in self._blobs:
                self._blobs[version] = Blob(self.model.select_messages(version), TIMEOUTS.chunk)
                await asyncio.to_thread(getattr, self._blobs[version], "chunks")  # which hashes them
            self._note_checksum(member, "generator", own.generator)
            self._note_checksum(member, "samplers", own.samplers)
            numbers = record.pace | {f"same_{name}": each for name, each in member.repeats.items()}
            numbers |= {"training": record.training, "step": record.step, "is_last": record.is_over}
            self._send(
                member, UPDATE, self._blobs[version], self.model.version, checksum=self.model.checksum, **numbers
            )

    def _send(self, member: Member, kind: str, blob: Blob, version: int, **numbers: Any) -> None:
        instruction = Instruction(process=member.introduction.process, nonce=secrets.randbits(52), **numbers)
        request = Request(version, {}, instruction.to_numbers(), kind)
        member.called_at = None
        self.sessions.send_request(member.session.number, Broadcast.from_request(request, blob))

    def _note_checksum(self, member: Member, name: str, checksum: int) -> None:
        """Find out once whether another process has begun with the same generator, samplers or batch."""
        if checksum and name not in member.repeats:
            process = member.introduction.process
            seen = self.record.checksums
            member.repeats[name] = seen.setdefault(f"{name} {checksum}", process) != process
            if len(seen) > _REMEMBERED:
                seen.popitem()

    def _make_limits(self, kind: str) -> Mapping[str, Message]:
        """Return the largest tensors of a reply."""
        setup = self.members.setup
        if setup is None:
            return {}
        limits: dict[str, Message] = {name: (each,) for name, each in setup.make_templates().items()}
        if kind == UPDATE:
            uplink, _ = setup.settings.build_exchanges(setup.make_layout())
            limits[UPDATE] = uplink.emits(*limits.pop("parameters"))
        return limits

    async def _receive(self, reply: StoredReply) -> None:
        """Accept or refuse a reply."""
        member = self.members.known[reply.client]
        if reply.kind == MODEL:
            problem = self._adopt_model(member, reply)
        else:
            problem = await self._add_update(member, reply)
        if problem is None:
            self.sessions.notify_accepted(reply)
        else:
            self.sessions.notify_refused(reply, problem, violation=True)
        if member.has_last_model and member.session.stream is not None:
            member.session.stream.send(End(measures={}))
        if reply.client not in self._contributions:
            reply.path.unlink(missing_ok=True)

    async def _add_update(self, member: Member, reply: StoredReply) -> str | None:
        """Keep a worker's update for this round, or return why it is invalid."""
        try:
            contribution = Contribution(reply, Report.model_validate(reply.numbers))
        except ValidationError:
            return "its numbers are out of range"
        member.version = contribution.report.version
        member.has_last_model = self.record.is_over and member.version == self.model.version
        if self.record.is_over or not contribution.has(UPDATE):
            return None
        self._note_checksum(member, "batch", contribution.report.batch)
        age = self.model.version - reply.round
        member.is_punctual = not age or time.monotonic() - (member.called_at or 0.0) < self._grace
        if age > _OLDEST_UPDATE:
            self._log(Problem(f"the update of `{member.session.name}` is {age} rounds late, and is not used"))
            return None
        problem = await asyncio.to_thread(self.model.find_problem, reply)
        if problem is None:
            self._contributions[reply.client] = contribution
        return problem

    def _log_round(self, used: Sequence[Contribution], late: Sequence[Member]) -> None:
        steps = {self.sessions.clients[each.reply.client].name: each.report.steps for each in used}
        line = {"round": self.model.version, "step": self.record.step, "clock_seconds": self.record.seconds}
        append_line(self._where / "metrics.jsonl", to_json(line | {"worker_steps": steps}), drop_torn=True)
        parts = [f"{count} steps of `{name}`" for name, count in steps.items()]
        parts += [f"`{each.session.name}` is late" for each in late]
        self._log(f"round {self.model.version}, step {self.record.step}: {', '.join(parts)}")

    def _record_event(self, event: str, name: str) -> None:
        step = self.record.step if self.members.has_begun else 0
        append_line(self._where / "events.jsonl", to_json({"step": step, event: name}), drop_torn=True)
        self._log(f"step {step}: `{name}` has {event}; workers now: {len(self.members.present)}")

    def _remind(self, text: str) -> None:
        """Log why the run waits, but the same reason only once a minute."""
        if text != self._reminder[0] or time.monotonic() > self._reminder[1] + _REMIND_SECONDS:
            self._reminder = (text, time.monotonic())
            self._log(text)


def _find_median_pace(used: Sequence[Contribution], liars: int) -> dict[str, float]:
    """Return the median of each number that enough workers report about their schedulers."""
    pace = {}
    for name in (f"{kind} {number}" for kind in ("rate", "origin") for number in range(SCHEDULERS)):
        values = [each.reply.numbers[name] for each in used if 0 <= each.reply.numbers.get(name, -1) < 1 << 53]
        if len(values) > 2 * liars:
            pace[name] = statistics.median_low(values)
    return pace

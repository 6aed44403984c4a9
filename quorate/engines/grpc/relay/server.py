"""The server for programs whose ranks exchange messages: it relays the messages, and may run the last rank itself.

Clients can't reach each other, so every message passes through the server. The server sees who sends how much to whom,
but reads the content only of messages to its own rank. Everything here runs on the event loop, except the server's
rank, which has its own thread.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, Protocol

from quorate.core.errors import QuorateError, RunError
from quorate.core.log import Problem
from quorate.core.settings import RecordSettings
from quorate.core.trees import Tree
from quorate.engines import Recorder
from quorate.engines.grpc.control_plane import Status
from quorate.engines.grpc.protocol import End, Failed, Refusal
from quorate.engines.grpc.relay.endpoint import Endpoint
from quorate.engines.grpc.relay.members import Member, Ranks, common_step
from quorate.engines.grpc.relay.node import RelayNode, in_thread
from quorate.engines.grpc.relay.protocol import (
    _RECOVERS,
    Checkpoints,
    Commit,
    Complaint,
    Credit,
    Departure,
    Envelope,
    Finished,
    Part,
    Restoration,
    SignedKey,
    Start,
    _Recovery,
)
from quorate.engines.grpc.relay.router import Router
from quorate.engines.grpc.relay.session import Session
from quorate.engines.grpc.sessions import SessionRules, sleep_and_measure_stall
from quorate.engines.trace import Trace
from quorate.network.background import start_task
from quorate.network.frames import MalformedMessage, MessageHeader, frame
from quorate.network.identity.credentials import ServerIdentity

_TICK = 0.1  # seconds between two checks of the timeouts
_REMIND = 60.0  # seconds between two lines about clients that are missing
_END_SECONDS = 10.0  # for clients to receive the end of the run
_CLOSE_SECONDS = 2.0  # for streams to end
_RESUME = "resume the server's run, and start the clients again: they continue from the last checkpoint"


class ServerRecorder(Recorder, Protocol):
    """Records the steps of all ranks."""

    @property
    def saved(self) -> Sequence[int]:
        """The steps for which the server has a checkpoint to resume from."""

    def resume(self, step: int) -> None:
        """Resume recording after `step`; called before all other methods except `saved`."""

    def measured(self, step: int, measures: Mapping[str, float]) -> None:
        """Record rank 0's evaluation metrics for a step, before the step is committed."""


class RelayServer:
    """Coordinates one relayed run: its clients, and the server's own rank.

    Args:
        rules: the requirements that clients must meet.
        record: the intervals of evaluations and checkpoints.
        recorder: recorder for all ranks.
        trace: trace of the messages.
        steps: total steps of the run, for the status.
        again: hint on how to continue after a failure, for error messages.
    """

    def __init__(
        self,
        ranks: Ranks,
        identity: ServerIdentity,
        rules: SessionRules,
        record: RecordSettings,
        recorder: ServerRecorder,
        trace: Trace,
        steps: int | None = None,
        again: str = _RESUME,
    ) -> None:
        now = time.monotonic()
        self.ranks, self.members = ranks, [Member(number, now) for number in range(ranks.clients)]
        self.changed = asyncio.Event()
        """Is set when a client connects, disconnects or ends."""
        self._identity, self._rules, self._record = identity, rules, record
        self._recorder, self._trace, self._steps, self._again = recorder, trace, steps, again
        self._loop, self._began = asyncio.get_running_loop(), now
        self._clock, self._computing = 0.0, [0.0] * ranks.size  # seconds before a resumption
        self._start: Start | None = None
        self._saved: dict[int, Sequence[int] | None] = {}
        self._resumed: Future[int] = Future()
        self._router = Router(self.members, trace, rules.settings.chunk, self.now)
        self._error: RunError | None = None
        self._over = False
        self._end: End | None = None
        self._accuracy: float | None = None

    def now(self) -> float:
        """Return wall time in seconds since the run began, excluding downtime between a crash and the resumption."""
        return self._clock + time.monotonic() - self._began

    # Messages of clients.

    @property
    def started(self) -> bool:
        """Whether all clients have been connected, so that no other process may take part."""
        return self._start is not None

    @property
    def finished(self) -> bool:
        """Whether the run has ended with a result."""
        return self._end is not None

    def start_session(self, member: Member, process: str, key: SignedKey) -> None:
        """Start a session with a client's new process; if the run has already ended, it is only sent `End`."""
        member.session, member.process, member.key = Session(), process, key
        if self._end is not None:
            member.session.send(frame(self._end))

    def handle(self, member: Member, header: MessageHeader, content: memoryview, data: bytes) -> None:
        """Process a client's message.

        Args:
            data: header and content as they have arrived.

        Raises:
            MalformedMessage: if it breaks the protocol.
            QuorateError: if a step can't be recorded.
        """
        if isinstance(header, Failed):
            self.drop_client(member.number, "".join(sign if sign.isprintable() else " " for sign in header.why))
        elif not self.started:
            raise MalformedMessage(f"`{header.kind}` before the start")
        elif member.gone:
            return
        elif isinstance(header, Envelope | Part | Credit):
            self._router.relay(member.number, header, content, data)
        elif isinstance(header, Checkpoints):
            self._saved[member.number] = header.steps
            self._resume_if_ready()
        elif isinstance(header, Commit):
            self._record_step(member, header)
        elif isinstance(header, Complaint) and member.number == 0 and 0 < header.rank < self.ranks.clients:
            self.drop_client(header.rank, f"it has sent rank 0 {header.why}")
        elif isinstance(header, Finished):
            member.finished = header
            self._notify_all(Departure(rank=member.number, why="its program has ended", ended=True))
            self.changed.set()

    def _record_step(self, member: Member, header: Commit) -> None:
        """Record a client's completed step, which must directly follow its previous one."""
        if not self._resumed.done() or header.step != member.steps + 1:
            raise MalformedMessage(f"step {header.step} after step {member.steps}")
        member.steps, now = header.step, self.now()
        self._trace.computing_seconds[member.number] = self._computing[member.number] + header.computing
        self._trace.end(member.number, now)
        if member.number == 0 and header.measures:
            self._accuracy = header.measures.get("accuracy", self._accuracy)
            self._recorder.measured(header.step, header.measures)
        self._recorder.commit(member.number, header.step, now, header.loss, {}, {}, header.metrics)

    def _notify_all(self, header: MessageHeader) -> None:
        """Send a message to all active clients; a `Departure` skips its subject, and also goes to the server's rank."""
        about, data = header.rank if isinstance(header, Departure) else None, frame(header)
        for each in self.members:
            if not each.gone and each.number != about:
                each.session.send(data)
        if isinstance(header, Departure) and self._router.endpoint is not None:
            self._router.endpoint.mark_departed(header.rank, header.why, header.ended)

    # The run.

    async def gather(self) -> Start:
        """Wait until all clients except revoked ones are connected, then send and return the `Start` message.

        Raises:
            RunError: if the run is stopped, or a client is revoked without which the program can't run.
        """
        reminded = time.monotonic()
        while self._error is None:
            registered = self._identity.registry.clients[: self.ranks.clients]
            for number, client in enumerate(registered):
                if client.state == "revoked":
                    self.members[number].gone = f"`{client.name}` is revoked"
                    if number not in self.ranks.may_leave:
                        raise RunError(f"client `{client.name}` is revoked, but the program needs rank {number}")
            missing = [each.number for each in self.members if each.stream is None and not each.gone]
            if not missing:
                return self._announce_start()
            if time.monotonic() - reminded > _REMIND:
                reminded = time.monotonic()
                names = ", ".join(f"`{registered[number].name}`" for number in missing)
                self._rules.log(f"the run begins when all clients are connected; missing: {names}")
            await self._wait_for_change(5 * _TICK)
        raise self._error

    def _announce_start(self) -> Start:
        """Send all clients the `Start` message and the departures so far, and return `Start`."""
        present = [None if each.gone else each for each in self.members]
        self._start = Start(
            samples=tuple(0 if each is None else int(each.facts.get("samples", 0)) for each in present),
            keys=tuple(None if each is None else each.key for each in present),
            evaluate=self._record.evaluate,
            checkpoint=self._record.checkpoint,
            absence=self._rules.settings.absence,
        )
        self._notify_all(self._start)
        for each in self.members:
            if each.gone:
                self._notify_all(Departure(rank=each.number, why=each.gone))
        return self._start

    async def run(self, program: Callable[[RelayNode], Coroutine[Any, Any, Any]] | None) -> Finished:
        """Relay messages until all ranks' programs have ended, and return rank 0's `Finished` message.

        Args:
            program: the program of the server's own rank; None if it runs no rank.

        Raises:
            QuorateError: if a rank has failed without which the program can't continue, or the run is stopped.
        """
        timeouts = start_task(self._enforce_timeouts(), "client timeouts", self._rules.log)
        own: Future[Any] | None = None
        if program is not None:
            node = self._create_own_node()
            own = in_thread(lambda: node.run(program(node)))
        else:
            self._resume_if_ready()
        try:
            while self._error is None:
                if own is not None and own.done():
                    own.result()
                first, ended = self.members[0].finished, all(each.gone or each.finished for each in self.members)
                if first is not None and ended and (own is None or own.done()):
                    return first
                await self._wait_for_change(_TICK)
            raise self._error
        finally:
            timeouts.cancel()

    def _create_own_node(self) -> RelayNode:
        """Create the node for the rank that runs in the server's process, and attach it to the router."""
        rank, size, settings = self.ranks.clients, self.ranks.size, self._rules.settings

        def on_invalid(src: int, error: MalformedMessage) -> None:
            """Drop the client that has sent a malformed message to the server's rank."""
            self.drop_client(src, f"it has sent {error.problem}")

        endpoint = Endpoint(rank, size, self._router.send, settings.chunk, on_invalid=on_invalid)
        self._router.endpoint = endpoint
        for each in self.members:
            if each.gone:
                endpoint.mark_departed(each.number, each.gone)
        return RelayNode(endpoint, _OwnRecorder(self, self._recorder), self._trace, settings.answer, self.now)

    def _resume_if_ready(self) -> None:
        """Once all ranks have reported their checkpoints, resume all of them from the latest common step."""
        needed = {each.number for each in self.members if not each.gone}
        if self.ranks.hosted:
            needed.add(self.ranks.clients)
        if self._resumed.done() or not needed <= self._saved.keys():
            return
        try:
            restoration = self._choose_restoration({rank: self._saved[rank] for rank in sorted(needed)})
            step = restoration.step
            self._recorder.resume(step)
        except QuorateError as error:
            self.fail(RunError(error.problem, error.hint))
            return
        self._clock, self._began = self._trace.seconds, time.monotonic()
        self._computing = list(self._trace.computing_seconds)
        for each in self.members:
            each.steps = step
            if each.gone:
                self._recorder.leave(each.number, self.now())
        self._notify_all(restoration)
        self._resumed.set_result(step)

    def _choose_restoration(self, held: Mapping[int, Sequence[int] | None]) -> Restoration:
        """Return where the ranks continue, given their checkpoints; raise if that would discard the run's progress."""
        saved = self._recorder.saved
        step = common_step([saved, *held.values()])
        stateful = {rank: steps for rank, steps in held.items() if steps is not None and rank < self.ranks.clients}
        shared_by_clients = set.intersection(*map(set, stateful.values())) if stateful else set()
        if step or (not saved and len(shared_by_clients) < 2):  # the first checkpoint may have been cut short
            return Restoration(step=step)
        if shared_by_clients and max(shared_by_clients) > max(saved, default=0):
            raise RunError(
                f"the clients have step {max(shared_by_clients)}, but the server's folder is older",
                "resume with the server's newest folder; the clients keep their checkpoints",
            )
        step = max(common_step([saved, steps]) for steps in stateful.values())
        lost = tuple(rank for rank, steps in stateful.items() if step not in steps)
        names = ", ".join(f"`{self.members[rank].name}`" for rank in lost)
        if not step or not all(_RECOVERS in each.facts for each in self.members):
            raise RunError(
                f"the checkpoint of step {step or max(saved)} is missing at {names}, and can't be replaced",
                "restore the --home there, or begin a new run with another --out; the others keep their checkpoints",
            )
        source = min(stateful.keys() - lost)
        self._rules.log(
            Problem(
                f"the checkpoint of step {step} is missing at {names}, which gets the model of"
                f" `{self.members[source].name}`; a local optimizer's state and unsent progress there are reset"
            )
        )
        return _Recovery(step=step, source=source, lost=lost)

    def await_resume_step(self) -> None:
        """Report the checkpoints of the server's rank, and block until the step to resume from has been chosen."""

        def choose() -> None:
            """Record the server rank's checkpoints, and choose the resume step if all ranks have reported theirs."""
            self._saved[self.ranks.clients] = self._recorder.saved
            self._resume_if_ready()

        self.on_loop(choose)
        self._resumed.result()

    def on_loop(self, function: Callable[[], None]) -> None:
        """Run a function on the event loop from another thread, and wait until it returns."""
        done: Future[None] = Future()

        def call() -> None:
            """Call the function, and signal its completion or exception to the waiting thread."""
            try:
                function()
            except Exception as error:
                done.set_exception(error)
            else:
                done.set_result(None)

        self._loop.call_soon_threadsafe(call)
        done.result()

    async def _wait_for_change(self, seconds: float) -> None:
        """Wait up to `seconds` for the `changed` event."""
        self.changed.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self.changed.wait()

    async def _enforce_timeouts(self) -> None:
        """Disconnect silent clients, and give up those disconnected for too long; runs until it is cancelled."""
        absence = self._rules.settings.absence
        while True:
            stopped = await sleep_and_measure_stall(_TICK)
            for each in self.members:
                each.disconnected_at += stopped
                each.last_seen = None if each.last_seen is None else each.last_seen + stopped
                now = time.monotonic()
                if each.stream is None and now - each.disconnected_at > absence:
                    self.drop_client(each.number, f"it was disconnected for {absence:g} seconds")
                elif (silence := each.exceeded_heartbeat_timeout(now, self._rules.settings.keepalive)) is not None:
                    self._disconnect(each, f"nothing has arrived from it for {silence:g} seconds")

    def _disconnect(self, member: Member, why: str) -> None:
        """Close the stream of a client that has missed its heartbeats; the client may reconnect."""
        assert member.stream is not None
        member.silences += 1
        self._rules.log(Problem(f"client {member.number} `{member.name}` is disconnected: {why}"))
        member.stream.close(Refusal(why=f"this client was disconnected: {why}", final=False))

    def drop_client(self, number: int, why: str) -> None:
        """Remove a client from the run, and fail the run if the program can't continue without it."""
        member = self.members[number]
        if not self.started or self._over or member.gone or member.finished is not None:
            return
        member.gone, member.session = why[:500], Session()
        text, goes_on = f"client {number} `{member.name}` has left: {member.gone}", number in self.ranks.may_leave
        if member.stream is not None:
            what = "the run continues without this client" if goes_on else "the run has ended because of this client"
            member.stream.close(Refusal(why=f"{what}: {member.gone}", final=True))
        if not goes_on:
            self.fail(RunError(f"{text}; the program can't continue without rank {number}", self._again))
            return
        self._rules.log(Problem(f"{text}; the others continue"))
        if self._resumed.done():
            self._recorder.leave(number, self.now())
        self._notify_all(Departure(rank=number, why=member.gone))
        self._resume_if_ready()
        self.changed.set()

    def fail(self, error: RunError) -> None:
        """End the run with an error."""
        if self._error is None:
            self._error = error
            if self._router.endpoint is not None:
                self._router.endpoint.fail(error)
            if not self._resumed.done():
                self._resumed.set_exception(error)
            self.changed.set()

    async def end(self, measures: Mapping[str, float | None], grace: float | None = None) -> None:
        """Inform all clients of the run's end; those that are disconnected have time to reconnect.

        Args:
            grace: seconds for clients to reconnect; None: `absence`.
        """
        self._over, self._end = True, End(measures=dict(measures))
        self._notify_all(self._end)
        patience = self._rules.settings.absence if grace is None else grace
        until = time.monotonic() + max(_END_SECONDS, patience)
        while time.monotonic() < until and any(self._is_uninformed(each, patience) for each in self.members):
            await self._wait_for_change(_TICK / 2)
        await self.abort("the run is finished")

    def _is_uninformed(self, member: Member, patience: float) -> bool:
        """Return whether a client has yet to acknowledge the run's end.

        A client that has been away for more than `patience` seconds does not count.
        """
        away = time.monotonic() - member.disconnected_at if member.stream is None else 0.0
        return not member.gone and not member.session.delivered and away <= patience

    async def abort(self, why: str) -> None:
        """Close the streams of all connected clients, telling them why the run has ended."""
        self._over = True
        for each in self.members:
            if each.stream is not None:
                each.stream.close(Refusal(why=why, final=True))
        until = time.monotonic() + _CLOSE_SECONDS
        while any(each.stream is not None for each in self.members) and time.monotonic() < until:
            await self._wait_for_change(_TICK)

    def status(self) -> Status:
        """Return the state of the run and its clients; the steps done are rank 0's."""
        state = "over" if self._over else "running" if self._error is None else "stopping"
        done, seconds = self.members[0].steps, time.monotonic() - self._began
        resumed = self._resumed.result() if self._resumed.done() and self._resumed.exception() is None else done
        eta = None if self._steps is None or done == resumed else (self._steps - done) * seconds / (done - resumed)
        clients = tuple(each.status(self.started) for each in self.members)
        return Status(self._rules.run, state, done, self._steps, self.now(), eta, self._accuracy, clients)


class _OwnRecorder:
    """A proxy through which the thread of the server's rank calls the recorder on the event loop."""

    def __init__(self, server: RelayServer, recorder: ServerRecorder) -> None:
        """Wrap the server's recorder so that the thread of the server's own rank can call it."""
        self._server, self._recorder = server, recorder

    def restore(self, rank: int, shared: Tree, own: Tree) -> tuple[int, Tree, Tree]:
        """Wait until the resume step has been chosen, then return the recorder's restored step and states."""
        self._server.await_resume_step()
        return self._recorder.restore(rank, shared, own)

    def should_checkpoint(self, step: int) -> bool:
        return self._recorder.should_checkpoint(step)

    def evaluates(self, step: int) -> bool:
        """Return whether the model is evaluated at this step."""
        return self._recorder.evaluates(step)

    def commit(
        self,
        rank: int,
        step: int,
        now: float,
        loss: float,
        shared: Tree,
        own: Tree,
        metrics: Mapping[str, float] | None = None,
    ) -> None:
        """Record a finished step on the server's event loop, and wait until that is done."""
        self._server.on_loop(lambda: self._recorder.commit(rank, step, now, loss, shared, own, metrics))

    def leave(self, rank: int, now: float) -> None:
        """Record a rank's departure on the server's event loop, and wait until that is done."""
        self._server.on_loop(lambda: self._recorder.leave(rank, now))

"""A federation across machines: a server that only listens, and clients that only dial out, over gRPC with mutual TLS.

The server's program runs in a thread of its own, and waits there for what happens on the event loop, so that its
computation never blocks the connections. An accepted reply, and the result of a round, are on the disk when the call
returns, and no request is sent before everything earlier is written.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Collection, Coroutine, Generator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import closing
from dataclasses import replace
from functools import partial
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from quorate.core.errors import QuorateError, RunError, Stopped
from quorate.core.log import Problem
from quorate.core.messages import Message
from quorate.core.settings import FederationSettings
from quorate.core.thread_count import initialize_thread_count
from quorate.core.trees import Tree
from quorate.engines import Recorder, make_stop_error
from quorate.engines.grpc.broadcast import Broadcast
from quorate.engines.grpc.contributions import Contributions
from quorate.engines.grpc.control_plane import Status
from quorate.engines.grpc.listener import Serve
from quorate.engines.grpc.places import Places
from quorate.engines.grpc.protocol import ENOUGH_REPLIES, End, Refusal
from quorate.engines.grpc.server_storage import ServerStore, StoredReply
from quorate.engines.grpc.servicer import grpc_server
from quorate.engines.grpc.sessions import ClientSession, ClientSessions, PendingRequest, SessionRules
from quorate.engines.grpc.stored_rounds import StoredRounds
from quorate.engines.trace import Trace
from quorate.federated import ClientFailure, Reply, Request, Server
from quorate.federated.participants import CONNECTIONS, PARTICIPANT
from quorate.federated.round_log import RoundLog
from quorate.federated.statistics import is_query, is_study_request
from quorate.network.background import start_task
from quorate.network.identity.credentials import ServerIdentity
from quorate.network.serialization import Blob
from quorate.privacy.secure_aggregation import KINDS as SECURE_KINDS

if TYPE_CHECKING:
    from quorate.federated.auditing.upload_audits import Auditors

_RECONNECT_SECONDS = 2.0  # at the end of a run, for clients that have just been disconnected
_DELIVERY_SECONDS = 10.0  # at the end of a run, for connected clients to receive the measures
_POLL_SECONDS = 0.05
_MISSED_SECONDS = 5.0  # after which the log names clients that the program waits for
_REMIND_SECONDS = 60.0  # between two such lines
_NAMED = 10  # clients in such a line
_REASON = 150  # characters of the reason why one of them has ended


def _registration(reply: Reply) -> int:
    """Return the registration number of the client that sent a stored reply."""
    return cast(StoredReply, reply).registration


class Await:
    """A coroutine of the event loop whose result the program awaits in its own thread."""

    def __init__(self, start: Callable[[], Coroutine[Any, Any, Any]]) -> None:
        """Wrap a function that creates a coroutine for the event loop, to be awaited from the program's thread."""
        self.start = start

    def __await__(self) -> Generator[Await, Any, Any]:
        """Yield this object to the program's driver, and return the coroutine's result that it sends back."""
        return (yield self)


def start_program[T](
    program: Coroutine[Any, Any, T], loop: asyncio.AbstractEventLoop, located: Callable[[QuorateError], RunError]
) -> Future[T]:
    """Run a program in a thread of its own, with one torch thread.

    Args:
        program: the coroutine to run; it may only await `Await` objects.
        loop: the event loop that runs the coroutines which the program awaits.
        located: converts an error of the task into a `RunError` that says where it happened.
    """
    result: Future[T] = Future()
    threading.Thread(target=_drive, args=(program, loop, located, result), name="program", daemon=True).start()
    return result


def _run_on_loop[T](coroutine: Coroutine[Any, Any, T], loop: asyncio.AbstractEventLoop) -> T:
    """Run a coroutine on the event loop, and block this thread until it has a result."""
    return asyncio.run_coroutine_threadsafe(coroutine, loop).result()


def _drive[T](
    program: Coroutine[Any, Any, T],
    loop: asyncio.AbstractEventLoop,
    located: Callable[[QuorateError], RunError],
    result: Future[T],
) -> None:
    """Step a program's coroutine to its end, running each `Await` on the event loop, and set `result`."""
    initialize_thread_count(1)
    step: Callable[[], Any] = partial(program.send, None)
    try:
        while True:
            awaited = step()
            if not isinstance(awaited, Await):
                raise RunError(
                    f"the program awaits {awaited!r}, which is not a call to its server", "don't use asyncio"
                )
            try:
                step = partial(program.send, _run_on_loop(awaited.start(), loop))
            except QuorateError as error:
                step = partial(program.throw, error)
    except StopIteration as end:
        result.set_result(end.value)
    except RunError as error:
        result.set_exception(error)
    except QuorateError as error:
        result.set_exception(located(error))
    except BaseException as error:
        result.set_exception(error)
    finally:
        program.close()


class FederationServer(StoredRounds):
    """The `Server` of a federation over a network; it also runs the program that calls it.

    Args:
        store: the state that survives a crash.
        rules: the requirements that clients must meet.
        size: the number of clients, connected or not.
        recorder: recorder of metrics and evaluations; restored state comes from `store` instead.
        round_log: log of requests and replies.
        facts: returns the recorder's facts, which are stored with each commit.
        clock: seconds that the run had taken before a restart.
        violations: clients' protocol violations before a restart, by registration.
        rounds: total rounds of the run, for the status.
        samples: samples that clients had contributed before a restart, by registration.
    """

    def __init__(
        self,
        store: ServerStore,
        rules: SessionRules,
        size: int,
        *,
        recorder: Recorder,
        trace: Trace,
        round_log: RoundLog,
        facts: Callable[[], Mapping[str, Any]],
        clock: float = 0.0,
        violations: Mapping[str, int] | None = None,
        rounds: int | None = None,
        samples: Mapping[str, float] | None = None,
    ) -> None:
        super().__init__(size, store, recorder, trace, round_log, facts, clock)
        self.sessions = ClientSessions(size, rules, store.reply_path)
        self._rules = rules
        self._rounds = rounds
        self._first_round = 0
        self._accuracy: float | None = None
        self._reminded = -inf
        self._loop = asyncio.get_running_loop()
        self._last_broadcast: tuple[Mapping[str, Message], Blob] | None = None
        self._stop: RunError | None = None
        self._finished = False
        self._present = list[int]()
        self._contributions = Contributions(samples or {}, store.accepted(), _registration)
        self.participant: Callable[[int], int | None] = lambda client: None
        """Maps a registration to the id of the participant who owns it; to None if it is linked to no other."""
        self.auditors: Auditors | None = None
        """The auditors of masked updates, if the recipe has such audits."""
        self.places = Places(self.sessions, store, violations or {})
        clients = self.sessions.clients
        for client, id in store.last_accepted().items():
            clients[client].last_accepted = id
        for each in store.open_requests():
            if each.kind in SECURE_KINDS or is_study_request(each.kind):  # the program repeats it
                store.close_requests([each.client], each.round, each.kind, "over")
                continue
            clients[each.client].request = PendingRequest(each.id, each.round, each.kind, self._started, None)

    # Called by the program, in its own thread; `Server` documents these methods.

    def present(self) -> Sequence[int]:
        """Return the clients that are available for a request, and remember them for `arrivals`."""

        def present() -> list[int]:
            """Store the list of available clients and return a copy; runs on the event loop."""
            self._present = self.sessions.present()
            return list(self._present)

        return self.on_loop(present)

    def gone(self) -> Collection[int]:
        """Return the clients not to wait for: excluded, ended, refused, or disconnected for too long."""
        return self.on_loop(self.sessions.gone)

    def facts(self, client: int) -> Mapping[str, float]:
        """Return a client's reported numbers plus its connection count and participant id; empty if none came."""
        session = self.sessions.clients[client]
        if not session.facts:
            return {}
        facts = {**session.facts, CONNECTIONS: float(session.connections)}
        participant = self.participant(self._store.registration(client))
        if participant is not None:
            facts[PARTICIPANT] = float(participant)
        return facts

    async def arrivals(self, until: float) -> bool:
        """Wait until the set of available clients changes; return False if the time `until` comes first."""
        return bool(await Await(lambda: self._wait_for_arrivals(until)))

    async def _wait_for_arrivals(self, until: float) -> bool:
        """Wait until the set of present clients changes; return False if the time `until` passes first."""
        reminding = start_task(self._log_missing_clients(), "reminder of missing clients", self._rules.log)
        try:
            return await self._wait(lambda: self.sessions.present() != self._present, until)
        finally:
            reminding.cancel()

    async def _log_missing_clients(self) -> None:
        """Periodically log which clients are missing while the program waits for them."""
        while True:
            await asyncio.sleep(max(_MISSED_SECONDS, self._reminded + _REMIND_SECONDS - time.monotonic()))
            self._reminded = time.monotonic()
            self._rules.log("; ".join([f"round {self._done + 1} waits for clients", *self._describe_absent_clients()]))

    def _describe_absent_clients(self) -> list[str]:
        """Return log fragments that list the clients which can't be selected, grouped by reason."""
        absent: dict[str, list[str]] = {}
        for each in self.sessions.clients:
            named = f"`{each.name}`"
            if each.refused:
                absent.setdefault("refused", []).append(f"{named} ({each.refused[:_REASON]})")
            elif each.ended:
                absent.setdefault("ended", []).append(f"{named} ({each.problem[:_REASON]})")
            elif each.stream is None and each.excluded is None and each.name:
                absent.setdefault("disconnected", []).append(named)
        reasons = []
        for what, clients in absent.items():
            names = ", ".join(clients[:_NAMED])
            if len(clients) > _NAMED:
                names += f" and {len(clients) - _NAMED} others"
            reasons.append(f"{what}: {names}")
        new = sum(not each.name for each in self.sessions.clients)
        if new:
            reasons.append(f"{new} of {self.size} have not connected yet")
        return reasons

    def ask(self, clients: Sequence[int], request: Request) -> None:
        """Store a request, and send it to those of the given clients that are available and have not replied."""
        broadcast = self._build_broadcast(request)
        available = self.on_loop(lambda: self.sessions.available(clients, broadcast))
        new = self._store.add_requests(available, request.round, request.kind, broadcast.header.id)
        self._round_log.record_request(new, request.bytes, request.kind)
        now = self.now()
        for client in new:
            self._trace.record_send(self.size, client, request.bytes, now, now)
        replied = set(available).difference(new)
        self.on_loop(lambda: self._dispatch_request(new, replied, broadcast))

    def _build_broadcast(self, request: Request) -> Broadcast:
        """Return a request with its tensors serialized, once for all requests that share them."""
        if self._last_broadcast is None or self._last_broadcast[0] is not request.tensors:
            self._last_broadcast = request.tensors, Blob(request.tensors, self._rules.settings.chunk)
        return Broadcast.from_request(request, self._last_broadcast[1])

    def _dispatch_request(self, clients: Sequence[int], replied: Collection[int], broadcast: Broadcast) -> None:
        """Send a request to `clients`, and queue a failure for each client that has already `replied` in this round."""
        self.sessions.send_requests(clients, broadcast)
        for client in sorted(replied):  # the program would wait for them in vain
            failure = ClientFailure(client, broadcast.header.round, "it has already replied in this round")
            self.sessions.replies.append(failure)

    async def reply(self, until: float = inf) -> Reply | ClientFailure | None:
        """Wait for the next reply or client failure and record it; None at `until`, or if none is expected."""
        reply: StoredReply | ClientFailure | None = await Await(lambda: self._next_reply(until))
        if isinstance(reply, ClientFailure):
            self._store.close_requests([reply.client], reply.round, None, "gone")
            self._round_log.record_failure(reply.client, reply.why, reply.malicious, is_error=reply.sent_nothing)
        elif reply is not None:
            now = self.now()
            self._trace.record_send(reply.client, self.size, reply.bytes, now, now)
            self._round_log.record_reply_bytes(reply.bytes)
        return reply

    async def _next_reply(self, until: float) -> StoredReply | ClientFailure | None:
        """Wait on the event loop for a reply or failure and pop it; None at `until`, or if none is expected."""
        sessions = self.sessions
        await self._wait(lambda: bool(sessions.replies) or not sessions.expects_reply(), until)
        if not sessions.replies:
            return None
        return sessions.replies.popleft()

    def accept(self, reply: Reply) -> None:
        """Store a reply as accepted, count its samples as the client's contribution, and notify the client."""
        stored = cast(StoredReply, reply)
        self._store.accept(stored)
        self._contributions.accept(stored)
        self._round_log.record_accepted(reply.client)
        self.on_loop(lambda: self.sessions.notify_accepted(stored))

    def refuse(self, reply: Reply, why: str, malicious: bool = False, final: bool = False) -> None:
        """Discard a reply and notify its client; if `final`, exclude the client and its owner's other clients."""
        stored = cast(StoredReply, reply)
        if final:
            self._store.exclude(stored.registration, why)
            self.places.note_exclusion(stored.registration, why)
        self._store.refuse(stored.registration, reply.round, reply.kind)
        self._contributions.refuse(reply)
        self._round_log.record_refused(reply.client, why, malicious, final)
        self.on_loop(lambda: self.sessions.notify_refused(stored, why, malicious, final))
        stored.path.unlink(missing_ok=True)
        if not final:
            return
        participant = self.participant(stored.registration)
        if participant is not None:
            self._exclude_participant(participant, f"client {reply.client} belongs to the same volunteer: {why}")

    def leave_out(self, reply: Reply, why: str) -> None:
        """Record that a reply is not used in this round, and also report the reason in the server's log."""
        super().leave_out(reply, why)
        self._rules.log(Problem(f"round {self._done + 1}: the update of client {reply.client} is not used: {why}"))

    def _exclude_participant(self, participant: int, why: str) -> None:
        """Exclude all clients of a participant that are not excluded yet, connected or not."""
        for session in self.sessions.clients:
            if session.excluded is None and self.participant(session.registration) == participant:
                self._store.exclude(session.registration, why)
                self.places.note_exclusion(session.registration, why)
                self._round_log.record_refused(session.number, why, malicious=True, final=True)
                self.on_loop(partial(self.sessions.exclude, session, why))

    def acknowledge(self, reply: Reply) -> None:
        """Close the request that a reply answers, notify the client of acceptance, and delete the reply's file."""
        stored = cast(StoredReply, reply)
        self._store.close_requests([reply.client], reply.round, reply.kind, "over")
        self._round_log.record_acknowledged(reply)
        if is_query(reply.kind):
            self._store.mark_last(stored)
        self.on_loop(lambda: self.sessions.notify_accepted(stored))
        stored.path.unlink(missing_ok=True)

    def forget(self, round: int) -> None:
        """Discard the requests, accepted replies and sample counts of a round that is being restarted."""
        self._last_broadcast = None
        self._store.forget(round)
        self._contributions.forget(round)
        self._round_log.record_restart()

    def request(self, reply: Reply) -> Request | None:
        """Return the request that a reply answers, or None if the client's session no longer has it."""
        return self.on_loop(lambda: self.sessions.request(reply.client, reply.round))

    def release(self, clients: Sequence[int], round: int) -> None:
        """Close the clients' requests of a round, and record the clients that were too late as stragglers."""
        self._last_broadcast = None
        self._store.close_requests(clients, round, None, "over")
        stragglers = self.on_loop(lambda: [client for client in clients if self._release_client(client, round)])
        self._round_log.record_stragglers(stragglers)

    def _release_client(self, client: int, round: int) -> bool:
        """Drop a client's open request of a round; return whether it counts as late (secure aggregation's don't)."""
        request = self.sessions.clients[client].request
        if request is None or request.round != round:
            return False
        if request.kind in SECURE_KINDS:
            self.sessions.drop_request(client, ENOUGH_REPLIES, round)
            return False
        self.sessions.drop_request(client, f"round {round + 1} has ended without it", round)
        if request.kind == "train" and self.sessions.clients[client].stream is not None:
            self.sessions.count_missed_round(client, round)
        return True

    def restore(self, state: Tree, open_clients: Collection[int] = ()) -> tuple[int, Tree]:
        """Return the last committed round and state; the clients with open requests are read from the store."""
        open_clients = {each.client for each in self._store.open_requests()}
        self._first_round, state = super().restore(state, open_clients)
        return self._first_round, state

    def end_round(self, used: Sequence[Reply]) -> Mapping[str, Any]:
        """Log the round's protocol violations, and return the violation and sample counts to store with it."""
        self._last_broadcast = None
        for client, why in self.on_loop(self.sessions.take_violations):
            self._round_log.record_refused(client, why, malicious=True)
        violations = {str(each): count for each, count in self.on_loop(self.places.violations).items()}
        return {"offences": violations, "samples": self._contributions.commit(used)}

    def on_loop[T](self, function: Callable[[], T], timeout: float | None = None) -> T:
        """Call a function on the event loop, from another thread, and wait for its result.

        Args:
            timeout: seconds; None: as long as it takes.

        Raises:
            TimeoutError: if there is no result by then.
        """
        future: Future[T] = Future()

        def call() -> None:
            """Call the function, and pass its result or exception to the waiting thread's future."""
            try:
                future.set_result(function())
            except BaseException as error:
                if future.done():  # a signal has interrupted this after the result was passed on
                    raise
                future.set_exception(error)

        self._loop.call_soon_threadsafe(call)
        return future.result(timeout)

    def block_until(self, condition: Callable[[], bool], until: float) -> bool:
        """Block the program's thread until a condition on the sessions holds; return False if `until` passes first.

        Raises:
            RunError: if the run is stopped.
        """
        return _run_on_loop(self._wait(condition, until), self._loop)

    # On the event loop.

    async def _wait(self, condition: Callable[[], bool], until: float) -> bool:
        """Wait for a condition on the sessions; return False if `until` passes first.

        An error is raised if the run is stopped.
        """
        met = await wait_until(self.sessions, lambda: self._stop is not None or condition(), until - self.now())
        if self._stop is not None:
            raise self._stop
        return met

    def stop(self, why: str) -> None:
        """Stop the run when the program next waits; it can be resumed."""
        self._stop = Stopped(why, "`quorate resume` continues the run")
        self.sessions.changed.set()

    def fail(self, error: RunError) -> None:
        """End the run with an error when the program next waits."""
        self._stop = error
        self.sessions.changed.set()

    def record_accuracy(self, measures: Mapping[str, float]) -> None:
        """Remember an evaluation's accuracy for the status report."""
        self._accuracy = measures.get("accuracy", self._accuracy)

    def status(self) -> Status:
        """Return the state of the run and its clients."""
        if self._finished:
            state = "over"
        elif self._stop is not None:
            state = "stopping"
        else:
            state = "running"
        eta = self._estimate_seconds_left()
        samples = self.samples()
        clients = tuple(
            replace(each, samples=samples.get(self._store.registration(each.number), 0.0))
            for each in self.sessions.status()
        )
        return Status(self._rules.run, state, self._done, self._rounds, self.now(), eta, self._accuracy, clients)

    def _estimate_seconds_left(self) -> float | None:
        """Extrapolate from the rounds since the server's start; None before the first, or if their total is unknown."""
        done = self._done - self._first_round
        if self._rounds is None or not done:
            return None
        seconds = time.monotonic() - self._started
        return (self._rounds - self._done) * seconds / done

    def samples(self) -> dict[int, float]:
        """Return the number of samples that each client has contributed, by registration; thread-safe."""
        return self._contributions.sums()

    async def run[T](self, program: Callable[[Server], Coroutine[Any, Any, T]]) -> T:
        """Run the program to its end.

        Raises:
            Stopped: if the run is stopped.
            RunError: if the task fails, or too few clients are left.
        """
        timeouts = start_task(self.sessions.enforce_timeouts(), "client timeouts", self._rules.log)

        def add_round(error: QuorateError) -> RunError:
            return make_stop_error(self.size, self._done + 1, error)

        future = asyncio.wrap_future(start_program(program(self), self._loop, add_round))
        try:
            await asyncio.wait({future})
            result = future.result()
            await asyncio.to_thread(self._store.flush)
            return result
        except asyncio.CancelledError:
            self.stop("the server was stopped")
            await asyncio.wait({future})
            future.exception()
            raise
        finally:
            timeouts.cancel()

    def end_training(self) -> None:
        """Drop the requests that are still open after the program's end."""
        for request in self._store.open_requests():
            self._store.close_requests([request.client], request.round, request.kind, "over")
            self.sessions.drop_request(request.client, "the training has ended")

    async def end_run(self, measures: Mapping[str, float | None]) -> None:
        """Inform all clients of the run's end; see `broadcast_end`."""
        self._finished = True
        await broadcast_end(self.sessions, self._store, measures, self._rules.settings)


async def wait_until(sessions: ClientSessions, condition: Callable[[], bool], seconds: float) -> bool:
    """Wait for a condition on the sessions; return False if the time passes first."""
    deadline = time.monotonic() + seconds
    while not condition():
        left = deadline - time.monotonic()
        if left <= 0:
            return False
        sessions.changed.clear()
        try:
            async with asyncio.timeout(None if left == inf else left):
                await sessions.changed.wait()
        except TimeoutError:
            return condition()
    return True


async def broadcast_end(
    sessions: ClientSessions,
    store: ServerStore,
    measures: Mapping[str, float | None],
    settings: FederationSettings,
    informed: Collection[int] | None = None,
) -> None:
    """Inform clients that the run is finished, and close their streams.

    Disconnected clients have a moment to reconnect; clients that took part before the server was started, and have not
    connected since, have `reconnect_grace` seconds from its start. The store records who is informed, so that a server
    which is killed meanwhile and started again continues with the others.

    Args:
        measures: metrics of the final model.
        settings: the recipe's [federation] settings.
        informed: clients that are not waited for; None: those that the store names.
    """
    began = time.monotonic()
    if informed is None:
        informed = store.informed_clients()
    informed = set(informed)
    sent = set[int]()
    took_part = store.last_accepted().keys()

    def is_awaited(client: ClientSession, now: float) -> bool:
        """Return whether the server should keep waiting for a client to learn that the run has ended."""
        if client.stream is not None:
            return now < began + _DELIVERY_SECONDS
        if client.number in informed or client.excluded is not None:
            return False
        if client.violations >= settings.max_protocol_violations:
            return False
        if client.last_seen is None:
            return client.number in took_part and now < client.disconnected_at + settings.reconnect_grace
        return now < began + _RECONNECT_SECONDS

    while True:
        for client in sessions.clients:
            if client.stream is not None and client.number not in sent:
                client.stream.send(End(measures=dict(measures)))
                sent.add(client.number)
        disconnected = {client.number for client in sessions.clients if client.stream is None}
        new = (sent & disconnected) - informed  # a client disconnects when it has received the end
        if new:
            store.mark_informed(new)
            informed |= new
        now = time.monotonic()
        if not any(is_awaited(client, now) for client in sessions.clients):
            break
        await asyncio.sleep(_POLL_SECONDS)
    for client in sessions.clients:
        if client.stream is not None:
            client.stream.close(Refusal(why="the run is finished", final=True))


async def inform_absent_clients(
    folder: Path,
    size: int,
    rules: SessionRules,
    identity: ServerIdentity,
    address: str,
    measures: Mapping[str, float | None],
    on_listening: Callable[[int], None],
    *,
    started_again: bool = False,
    streams: Mapping[str, Serve] | None = None,
) -> None:
    """Listen for the clients of a finished run that do not know of its end, if there are any.

    Args:
        folder: folder of the server's store.
        size: the number of clients.
        rules: requirements for clients; their `run` is replaced by the run id in the store.
        address: HOST:PORT.
        measures: metrics of the final model.
        on_listening: callback that receives the port once the server listens.
        started_again: also listen for clients that were already informed, since they may have been restarted.
        streams: handlers for further streams, by method name.
    """
    with closing(ServerStore(folder, identity.registry.registrations)) as store:
        last = store.last_accepted()
        informed = set[int]()
        if not started_again:
            informed.update(store.informed_clients())
        if not last.keys() - informed:
            return
        rules = replace(rules, run=store.run)
        sessions = ClientSessions(size, rules, store.reply_path)
        for client, id in last.items():
            sessions.clients[client].last_accepted = id
        for client, why in store.excluded_clients().items():
            sessions.clients[client].excluded = why
        async with grpc_server(sessions, identity, rules, address, streams) as port:
            on_listening(port)
            grace = rules.settings.reconnect_grace
            rules.log(f"the run is finished; clients that connect within {grace:g} seconds are informed of it")
            await broadcast_end(sessions, store, measures, rules.settings, informed)

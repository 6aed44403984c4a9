"""The server's state for each client of a federation: its request, its reply, timeouts and exclusion.

Everything here runs on the event loop.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from quorate.core.log import Problem
from quorate.core.messages import Message
from quorate.core.release_rules import ReleaseRules
from quorate.core.settings import FederationSettings
from quorate.engines.grpc.broadcast import Broadcast
from quorate.engines.grpc.control_plane import ClientStatus
from quorate.engines.grpc.peers.directory import PeerDirectory
from quorate.engines.grpc.protocol import Refusal, RequestState
from quorate.engines.grpc.questions import Answer
from quorate.engines.grpc.server_storage import PartialReply, StoredReply
from quorate.engines.grpc.stream import ClientStream
from quorate.federated import ClientFailure, Request
from quorate.network.identity.client_registry import registration
from quorate.tasks.data.description import Description

_REMEMBERED = 64  # settled requests of a client, whose late messages are no violation
_MISSED = 3
_MISSED_AGAIN = 100  # rounds without a client's reply after which the log says so, first and again
_TICK = 0.1  # seconds between two checks of the timeouts
_PAUSE = 1.0  # a check that is later by more seconds means that this process was suspended


@dataclass
class PendingRequest:
    """A request to a client, until its reply is accepted or dropped.

    Args:
        since: time at which the request was first sent.
        broadcast: None after a restart of the server, until the program repeats the request.
        replied: whether the reply has been received completely.
    """

    id: str
    round: int
    kind: str
    since: float
    broadcast: Broadcast | None
    replied: bool = False


@dataclass
class ClientSession:
    """The server's record of one client, which persists across reconnections.

    Args:
        stream: None while the client is disconnected.
        last_seen: when its last message arrived; None before its first connection.
        interval: seconds between two heartbeats; None if the client sends none.
        working_on: the id of the request that the client has or is being sent.
        reply: the reply that is being received.
        last_accepted: the id of the last request whose reply was accepted.
        settled: ids of requests that are accepted or dropped.
        excluded: the reason why the program has excluded it from the run.
        problem: why its last request failed, or why it has ended; "" after an accepted reply.
        ended: whether the client has exited because its task can't succeed; it may be restarted.
        refused: why the client was rejected (its recipe or data don't match, or it is revoked); it may be restarted
            with a different recipe or data.
        connections: how often it has connected.
        rounds: number of accepted training replies.
        missed: number of consecutive rounds that selected the client, but ended without its reply.
        bytes_from_peers: request bytes that the client has received from other clients.
        storing: lock held while a complete reply is moved to its final path; a new process of the client waits for it.
        predecessors: how many clients had its number before.
    """

    number: int
    disconnected_at: float
    predecessors: int = 0
    name: str = ""
    facts: Mapping[str, float] = field(default_factory=dict)
    stream: ClientStream | None = None
    last_seen: float | None = None
    interval: float | None = None
    request: PendingRequest | None = None
    working_on: str | None = None
    reply: PartialReply | None = None
    last_accepted: str | None = None
    settled: deque[str] = field(default_factory=lambda: deque(maxlen=_REMEMBERED))
    violations: int = 0
    excluded: str | None = None
    problem: str = ""
    ended: bool = False
    refused: str = ""
    connections: int = 0
    rounds: int = 0
    missed: int = 0
    bytes_up: int = 0
    bytes_down: int = 0
    bytes_from_peers: int = 0
    storing: asyncio.Lock = field(default_factory=asyncio.Lock)

    @property
    def registration(self) -> int:
        """The client's permanent id, which stays unique when client numbers are reused."""
        return registration(self.number, self.predecessors)

    def stop_receiving(self) -> None:
        """Stop receiving the partial reply, but keep its bytes on disk so that the client can resume the upload."""
        if self.reply is not None:
            self.reply.close()
            self.reply = None


@dataclass(frozen=True)
class SessionRules:
    """The requirements that clients must meet.

    Args:
        run: the run's id.
        release: the rules of earlier releases that the run keeps.
        limits: returns the largest tensors that a reply may contain, given the kind of request.
        settings: the recipe's [federation] settings.
        log: callback that receives each event as a line of text.
        fingerprints: the server's fingerprints, keyed like the facts in `Hello`.
        data: description of the server's test data, with which clients compare theirs; None disables the comparison.
        answer: the answer for clients that ask for the settled task settings; None if no client asks.
    """

    run: str
    release: ReleaseRules
    limits: Callable[[str], Mapping[str, Message]]
    settings: FederationSettings
    log: Callable[[str], None]
    fingerprints: Mapping[str, float] = field(default_factory=dict)
    data: Description | None = None
    answer: Answer | None = None


async def sleep_and_measure_stall(seconds: float) -> float:
    """Sleep, and return the extra seconds for which this process was suspended; 0 if at most `_PAUSE`."""
    before = time.monotonic()
    await asyncio.sleep(seconds)
    late = time.monotonic() - before - seconds
    if late <= _PAUSE:
        return 0.0
    return late


class ClientSessions:
    """The sessions of all clients.

    Args:
        size: the number of clients, connected or not.
        reply_path: returns the file for a client's reply to a request.
    """

    def __init__(self, size: int, rules: SessionRules, reply_path: Callable[[int, str], Path]) -> None:
        self._rules = rules
        self.reply_path = reply_path
        self.clients = [ClientSession(number, time.monotonic()) for number in range(size)]
        self.replies: deque[StoredReply | ClientFailure] = deque()
        """Replies and failures that the program has not received yet."""
        self._violations: list[tuple[int, str]] = []
        self.changed = asyncio.Event()
        self.peers = PeerDirectory(rules.settings.peers, rules.log)
        self.also_refused: Callable[[], Sequence[str]] = tuple
        """Returns the SHA-256 of replaced clients' certificates, which other clients must not serve either."""

    def present(self) -> list[int]:
        """Return the clients that can be sent a request."""
        return [
            client.number
            for client in self.clients
            if client.stream is not None and client.request is None and client.excluded is None and not client.ended
        ]

    def gone(self) -> list[int]:
        """Return the clients not to wait for: those that are excluded, ended, refused, or disconnected for too long."""
        now = time.monotonic()

        def is_gone(session: ClientSession) -> bool:
            """Return whether a client is excluded, ended, refused, or disconnected for longer than its grace period."""
            if self.is_excluded(session) or session.ended or session.refused:
                return True
            return session.stream is None and now - session.disconnected_at > self._grace_period(session)

        return [session.number for session in self.clients if is_gone(session)]

    def _grace_period(self, session: ClientSession) -> float:
        """Return the seconds for which a disconnected client is still expected."""
        if session.last_seen is None:
            return self._rules.settings.reconnect_grace
        return self._rules.settings.absence

    def expects_reply(self) -> bool:
        """Return whether a reply may still arrive."""
        return any(client.request is not None and not client.request.replied for client in self.clients)

    def available(self, clients: Sequence[int], broadcast: Broadcast) -> list[int]:
        """Return the clients with no pending request, or that still owe this one a reply after a server restart."""
        available = []
        for client in dict.fromkeys(clients):
            request = self.clients[client].request
            if request is None:
                available.append(client)
            elif request.id == broadcast.header.id:
                request.broadcast = broadcast  # also if its reply has arrived already
                if not request.replied:
                    available.append(client)
        return available

    def request(self, client: int, round: int) -> Request | None:
        """Return the pending request of a client in a round, if its content is known."""
        pending = self.clients[client].request
        if pending is None or pending.round != round or pending.broadcast is None:
            return None
        return pending.broadcast.request

    def send_requests(self, clients: Sequence[int], broadcast: Broadcast) -> None:
        """Make a request the clients' pending one, and send it to those that are connected and don't have it yet."""
        streams = {client: self._assign_request(client, broadcast) for client in clients}
        self.peers.send(broadcast, {client: stream for client, stream in streams.items() if stream is not None})

    def _assign_request(self, client: int, broadcast: Broadcast) -> ClientStream | None:
        """Set a client's pending request, and return its stream if the request should be sent now, else None."""
        session = self.clients[client]
        header = broadcast.header
        if session.request is None:
            for failure in [each for each in self.replies if isinstance(each, ClientFailure)]:
                if (failure.client, failure.round) == (client, header.round):
                    self.replies.remove(failure)  # the program repeats the request before it has received the failure
            session.request = PendingRequest(header.id, header.round, header.what, time.monotonic(), broadcast)
        session.request.broadcast = broadcast
        if session.stream is not None and not session.request.replied and session.working_on != header.id:
            session.working_on = header.id
            return session.stream
        return None

    def drop_request(self, client: int, why: str, round: int | None = None) -> None:
        """Drop a client's pending request, and its reply, if there is one.

        Args:
            round: if given, the request is dropped only if it belongs to this round.
        """
        session = self.clients[client]
        request = session.request
        if request is None or round not in (None, request.round):
            return
        for reply in [each for each in self.replies if isinstance(each, StoredReply) and each.id == request.id]:
            if reply.client == client:
                self.replies.remove(reply)
                reply.path.unlink(missing_ok=True)
        self._settle(session, RequestState(id=request.id, state="dropped", why=why[:500]))

    def notify_accepted(self, reply: StoredReply) -> None:
        """Inform a client that its reply was accepted."""
        session = self.clients[reply.client]
        if session.registration != reply.registration:
            return
        session.last_accepted = reply.id
        session.problem = ""
        if reply.kind == "train":
            session.rounds += 1
            session.missed = 0
        self._settle(session, RequestState(id=reply.id, state="accepted"))

    def count_missed_round(self, client: int, round: int) -> None:
        """Count a round that has ended without a client's reply, and log a warning after repeated misses."""
        session = self.clients[client]
        session.missed += 1
        if session.missed == _MISSED or session.missed % _MISSED_AGAIN == 0:
            self._rules.log(
                Problem(
                    f"client {client} `{session.name}` was too late in {session.missed} consecutive rounds, most"
                    f" recently round {round + 1}: none of its updates was used; raise `deadline`, or set `late ="
                    ' "buffer"`, in [program]'
                )
            )

    def notify_refused(self, reply: StoredReply, why: str, violation: bool, final: bool = False) -> None:
        """Inform a client that its reply was refused.

        Args:
            violation: whether the reply counts as a protocol violation, since no correct client could have sent it.
            final: whether to exclude the client from the run.
        """
        session = self.clients[reply.client]
        if session.registration != reply.registration:
            return
        self._settle(session, RequestState(id=reply.id, state="dropped", why=why[:500]))
        if final:
            self.exclude(session, why)
        elif violation:
            self.record_violation(session, f"a reply that can't be used: {why}", close=False, recorded=True)

    def exclude(self, session: ClientSession, why: str) -> None:
        """Exclude a client from the run; its pending request, if any, is reported to the program as failed."""
        if session.request is not None:
            self.replies.append(ClientFailure(session.number, session.request.round, why, malicious=True))
            self.drop_request(session.number, why)
        session.excluded = why
        self._rules.log(Problem(f"client {session.number} `{session.name}` is excluded from the run: {why}"))
        if session.stream is not None:
            text = f"`{session.name}` is excluded from this run: {why}"
            session.stream.close(Refusal(why=text[:500], final=True))

    def _settle(self, session: ClientSession, state: RequestState) -> None:
        """Close a client's request as accepted or dropped, and send the client that state."""
        if session.request is not None and session.request.id == state.id:
            session.request = None
            if session.reply is not None:
                session.reply.discard()
                session.reply = None
        session.settled.append(state.id)
        if session.working_on == state.id:
            session.working_on = None
        if session.stream is not None:
            session.stream.cancel_request(state.id)
            session.stream.send(state)
        self.changed.set()

    def replace(self, client: int, predecessors: int) -> None:
        """Reassign a client number to a new client, which starts with a fresh session."""
        before = self.clients[client]
        why = "another client has taken its place"
        self.fail_request(before, why)
        self.drop_request(client, why)
        self.clients[client] = ClientSession(client, time.monotonic(), predecessors)
        if before.stream is not None:  # it has returned at the last moment
            before.stream.close(Refusal(why=why, final=True))
            before.stop_receiving()
        self.changed.set()

    def fail_request(
        self, session: ClientSession, why: str, violation: bool = False, sent_nothing: bool = False
    ) -> None:
        """Drop a client's unanswered request, and queue a `ClientFailure` for the program."""
        if session.request is not None and not session.request.replied:
            self.replies.append(ClientFailure(session.number, session.request.round, why, violation, sent_nothing))
            self.drop_request(session.number, why)

    def report_problem(self, session: ClientSession, what: str, why: str) -> None:
        """Record why a client can't reply, and log the reason unless it repeats the previous one."""
        why = "".join(sign if sign.isprintable() else " " for sign in why[:500])
        if why != session.problem:
            self._rules.log(Problem(f"client {session.number} `{session.name}` {what}: {why}"))
        session.problem = why

    def record_violation(self, session: ClientSession, what: str, close: bool = True, recorded: bool = False) -> None:
        """Count an invalid message of a client, and exclude the client after too many.

        Args:
            what: noun phrase that describes what the client has sent.
            close: whether to close the client's stream.
            recorded: whether the program has already refused the reply and recorded the reason.
        """
        session.violations += 1
        final = session.violations >= self._rules.settings.max_protocol_violations
        text = f"client {session.number} `{session.name}` has sent {what}"
        if final:
            text += f"; it is excluded after {session.violations} protocol violations"
        self._rules.log(Problem(text))
        if session.request is not None and not session.request.replied:
            self.fail_request(session, f"it has sent {what}", violation=True)
        elif not recorded:
            self._violations.append((session.number, f"it has sent {what}"))
        if session.stream is not None and (close or final):
            session.stream.close(Refusal(why=text, final=final))

    def take_violations(self) -> list[tuple[int, str]]:
        """Return violations since the last call that belong to no pending request, as (client, reason)."""
        violations = self._violations
        self._violations = []
        return violations

    async def enforce_timeouts(self) -> None:
        """Fail the requests of clients that are disconnected, stalled or too slow; runs until it is cancelled."""
        while True:
            suspended = await sleep_and_measure_stall(_TICK)
            if suspended:
                self._extend_timeouts(suspended)
            self._enforce_timeouts(time.monotonic())

    def _extend_timeouts(self, seconds: float) -> None:
        """Give all clients back the time for which this process was suspended."""
        for session in self.clients:
            session.disconnected_at += seconds
            if session.last_seen is not None:
                session.last_seen += seconds
            if session.reply is not None:
                session.reply.last_progress += seconds

    def _enforce_timeouts(self, now: float) -> None:
        """Disconnect silent clients, fail overdue requests, and record stalled uploads as violations."""
        settings = self._rules.settings
        for session in self.clients:
            request = session.request
            reply = session.reply
            if self._disconnect_if_silent(session, now):
                continue
            if request is None or request.replied:
                continue
            grace = self._grace_period(session)
            if session.ended:
                self.fail_request(session, f"it has ended: {session.problem}")
            elif session.stream is None and now - max(session.disconnected_at, request.since) > grace:
                self.fail_request(session, f"it was disconnected for {grace:g} seconds")
            elif reply is not None and session.stream is not None and now - reply.last_progress > settings.stall:
                part = f"{reply.received} of {reply.header.bytes} bytes of a reply, and then nothing"
                self.record_violation(session, f"{part} for {settings.stall:g} seconds")
            elif now - request.since > settings.answer:
                self.fail_request(session, f"it has not replied within {settings.answer:g} seconds")

    def _disconnect_if_silent(self, session: ClientSession, now: float) -> bool:
        """Close the stream of a client whose heartbeats have stopped, and return whether it was closed."""
        if session.stream is None or session.interval is None or session.last_seen is None:
            return False
        most = 2 * max(session.interval, self._rules.settings.keepalive)
        if session.reply is not None:  # on a slow link, the next piece may take long
            most = max(most, self._rules.settings.stall)
        if now - session.last_seen <= most:
            return False
        why = f"nothing has arrived from it for {most:g} seconds"
        self._rules.log(Problem(f"client {session.number} `{session.name}` is disconnected: {why}"))
        session.interval = None
        session.stream.close(Refusal(why=f"this client was disconnected: {why}", final=False))
        return True

    def partial_path(self, client: int, id: str) -> Path:
        """Return the file for a reply while it is being received."""
        path = self.reply_path(client, id)
        return path.with_name(f"{path.name}.part")

    def deliver_reply(self, session: ClientSession, reply: StoredReply) -> None:
        """Pass a complete reply to the program, unless its request was dropped meanwhile."""
        if session.request is None or session.request.id != reply.id or session.request.replied:
            reply.path.unlink(missing_ok=True)
            return
        session.request.replied = True
        self.replies.append(reply)
        self.changed.set()

    def status(self) -> tuple[ClientStatus, ...]:
        """Return the state of all clients."""
        now = time.monotonic()
        return tuple(self._describe_client(session, now) for session in self.clients)

    def _describe_client(self, session: ClientSession, now: float) -> ClientStatus:
        """Return the state of one client."""
        silent_seconds = None
        if session.last_seen is not None:
            silent_seconds = now - session.last_seen
        return ClientStatus(
            session.number,
            session.name,
            self._status_label(session),
            silent_seconds,
            session.rounds,
            session.bytes_up,
            session.bytes_down,
            session.violations,
            session.refused or session.problem or session.excluded or "",
            bytes_from_peers=session.bytes_from_peers,
        )

    @property
    def max_violations(self) -> int:
        """The number of violations after which a client is excluded."""
        return self._rules.settings.max_protocol_violations

    def is_excluded(self, session: ClientSession) -> bool:
        """Return whether a client is excluded from the run."""
        return session.excluded is not None or session.violations >= self.max_violations

    def _status_label(self, session: ClientSession) -> str:
        """Return the label of a client's state for `ClientStatus`, such as "waiting" or "away"."""
        if self.is_excluded(session):
            return "shut out"
        if session.stream is None:
            if session.refused:
                return "refused"
            if session.ended:
                return "ended"
            if session.last_seen is None:
                return "never seen"
            return "away"
        if session.request is None:
            return "waiting"
        if session.request.replied:
            return "replied"
        if session.reply is not None:
            return "sending"
        return "asked"

"""The nodes of a Flower grid: the client that runs on each, whether it is connected, and its open request."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, cast

from flwr.app import Message

from quorate.core.messages import Message as Tensors
from quorate.core.release_rules import ReleaseRules
from quorate.core.settings import FederationSettings
from quorate.engines.flower.messages import (
    IdentityReply,
    IdentityRequest,
    NodeGreeting,
    TaskHeader,
    read_record,
    to_record,
    validate_tensors,
)
from quorate.engines.grpc.admission import client_facts, recipe_problem
from quorate.engines.grpc.protocol import PROTOCOL, RELEASE, Failed, ReplyHeader, find_protocol_problem
from quorate.engines.grpc.server_storage import StoredReply, move_into_place, stored_reply
from quorate.federated import ClientFailure
from quorate.network.frames import MalformedMessage

_POLL_SECONDS = 1.0  # between two lists of the connected nodes
_RETRY_SECONDS = 30.0  # after which a node without a valid identity receives another request for it
_REASON = 300  # characters of an error that are recorded


@dataclass(frozen=True)
class NodeLimits:
    """The requirements that Flower nodes and their replies must meet.

    Args:
        rules: the rules of earlier releases that the run keeps.
        limits: returns the largest tensors that a reply may contain, given the kind of request.
        settings: timeouts.
        fingerprints: the server's fingerprints, keyed like the nodes' facts.
    """

    rules: ReleaseRules
    limits: Callable[[str], Mapping[str, Tensors]]
    settings: FederationSettings
    fingerprints: Mapping[str, float] = field(default_factory=dict)


@dataclass
class PendingRequest:
    """A request to one client, until the program has taken its reply.

    Args:
        since: time at which the request was created.
        message: Flower's id of the message; None until it is sent.
        node: id of the Flower node that the request was sent to.
        settled: whether the reply, or a failure, is already in the queue.
    """

    client: int
    header: TaskHeader
    content: bytes
    since: float = 0.0
    message: str | None = None
    node: int | None = None
    settled: bool = False


class Nodes:
    """Exchanges messages with the nodes; `poll` does all communication.

    Args:
        grid: the Flower grid.
        limits: requirements for nodes and their replies.
        size: number of clients.
        path: returns the file for the tensors of a client's reply, given the client and the request's id.
        log: callback that receives each event as a line of text.
    """

    def __init__(
        self, grid: Any, limits: NodeLimits, size: int, path: Callable[[int, str], Path], log: Callable[[str], None]
    ) -> None:
        """Set up empty tables of the Flower grid's nodes, their clients, open requests and replies."""
        self._grid, self._limits, self._size, self._path, self._log = grid, limits, size, path, log
        self.requests: dict[int, PendingRequest] = {}
        """Open requests, by client."""
        self.replies: deque[StoredReply | ClientFailure] = deque()
        self.facts: dict[int, Mapping[str, float]] = {}
        self._node: dict[int, int] = {}  # by client
        self._last_seen: dict[int, float] = {}  # by node
        self._identifying: dict[str, int] = {}  # nodes by Flower's id of the message
        self._retry_at: dict[int, float] = {}  # by node
        self._started = time.monotonic()
        self._polled = -_POLL_SECONDS

    def present(self) -> list[int]:
        """Return the connected clients without a request, ascending."""
        return sorted(client for client in self._node if self._is_connected(client) and client not in self.requests)

    def _is_connected(self, client: int) -> bool:
        """Return whether the client's Flower node was seen in the latest poll."""
        node = self._node.get(client)
        return node is not None and self._last_seen.get(node, -1.0) >= self._polled

    def send(self, requests: Sequence[PendingRequest]) -> None:
        """Send requests to clients; a disconnected client receives it when it connects."""
        for request in requests:
            request.since = time.monotonic()
            self.requests[request.client] = request
        self._push_unsent_requests()

    def cancel(self, client: int, round: int) -> bool:
        """Drop a client's request of a round; return False if there is none."""
        request = self.requests.get(client)
        if request is None or request.header.round != round or request.settled:
            return False
        del self.requests[client]
        return True

    def poll(self) -> None:
        """Update the list of connected nodes, identify new ones, send open requests, and receive replies."""
        now = time.monotonic()
        if now - self._polled >= _POLL_SECONDS:
            self._polled = now
            self._last_seen |= dict.fromkeys(self._grid.get_node_ids(), now)
            self._request_identities(now)
        self._push_unsent_requests()
        sent = {each.message: each for each in self.requests.values() if each.message is not None and not each.settled}
        if sent or self._identifying:
            for message in self._grid.pull_messages([*sent, *self._identifying]):
                id = message.metadata.reply_to_message_id
                if id in self._identifying:
                    self._handle_identity_reply(self._identifying.pop(id), message, now)
                elif id in sent:
                    self._handle_reply(sent.pop(id), message)
        self._enforce_timeouts(now)

    def _request_identities(self, now: float) -> None:
        """Send an `IdentityRequest` to each connected node whose client number is not known yet."""
        known = {*self._node.values(), *self._identifying.values()}
        new = [
            node
            for node, seen in self._last_seen.items()
            if seen >= now and node not in known and self._retry_at.get(node, 0.0) <= now
        ]
        self._identifying = {
            id: node for id, node in self._identifying.items() if self._last_seen[node] >= now - _RETRY_SECONDS
        }
        content = to_record(IdentityRequest(protocol=PROTOCOL), rules=self._limits.rules)
        messages = [Message(content, dst_node_id=node, message_type="query") for node in new]
        for node, id in zip(new, self._grid.push_messages(messages) if messages else [], strict=False):
            if id:
                self._identifying[id] = node

    def _handle_identity_reply(self, node: int, message: Any, now: float) -> None:
        """Register a node as the client that its identity reply names, or reject the node and retry later."""
        error: str | None = None
        try:
            if message.has_error():
                error = f"it could not identify itself: {_describe_flower_error(message)}"
            else:
                greeting = cast(NodeGreeting, read_record(message.content, (NodeGreeting,))[0])
                error = find_protocol_problem(greeting.protocol, greeting.configuration.get(RELEASE))
            if error is None:
                header = cast(IdentityReply, read_record(message.content, (IdentityReply,))[0])
                error = self._identity_error(node, header)
        except MalformedMessage as malformed:
            error = f"it has sent {malformed.problem}"
        if error is not None:
            self._retry_at[node] = now + _RETRY_SECONDS
            self._log(f"node {node} is rejected: {error}")
            return
        self._node[header.number], self.facts[header.number] = node, client_facts(header)
        self._log(f"node {node} is client {header.number}")

    def _identity_error(self, node: int, header: IdentityReply) -> str | None:
        """Return the reason to reject a node's identity, or None if it is acceptable."""
        problem = recipe_problem(header, self._limits.fingerprints)
        if problem is not None:
            return problem
        if header.number >= self._size:
            return f"its number is {header.number}, but there are {self._size} clients"
        if header.number in self._node and self._node[header.number] != node and self._is_connected(header.number):
            return f"its client number {header.number} is already used by node {self._node[header.number]}"
        return None

    def _push_unsent_requests(self) -> None:
        """Push the unsent requests of connected clients to Flower, and fail those that Flower rejects."""
        unsent = [
            each
            for each in self.requests.values()
            if each.message is None and not each.settled and self._is_connected(each.client)
        ]
        if not unsent:
            return
        timeout = self._limits.settings.answer
        messages = [
            Message(
                to_record(request.header, request.content, self._limits.rules),
                dst_node_id=self._node[request.client],
                message_type="train",
                ttl=timeout,
            )
            for request in unsent
        ]
        ids = list(self._grid.push_messages(messages))
        for place, request in enumerate(unsent):
            request.message, request.node = ids[place] if place < len(ids) else None, self._node[request.client]
            if not request.message:
                self._fail(request, "Flower did not accept the message for this client")

    def _handle_reply(self, request: PendingRequest, message: Any) -> None:
        """Validate a client's reply, write its tensors to disk and queue it; queue a failure if it is invalid."""
        if message.has_error():
            self._fail(request, _describe_flower_error(message))
            return
        expected = request.header
        try:
            header, content = read_record(message.content, (ReplyHeader, Failed))
            if isinstance(header, Failed):
                self._fail(request, f"it failed: {header.why}", sent_nothing=True)
                return
            reply = cast(ReplyHeader, header)
            if (reply.id, reply.round, reply.what) != (expected.id, expected.round, expected.what):
                raise MalformedMessage(f"a reply to another request, of round {reply.round + 1}")
            validate_tensors(reply.tensors, reply.bytes, content, self._limits.limits(expected.what))
        except MalformedMessage as error:
            self._fail(request, f"it has sent {error.problem}", malicious=True)
            return
        path = self._path(request.client, reply.id)
        part = path.with_name(f"{path.name}.part")
        part.write_bytes(content)
        move_into_place(part, path)
        request.settled = True
        self.replies.append(stored_reply(request.client, reply, path))

    def _enforce_timeouts(self, now: float) -> None:
        """Fail the open requests whose client has been disconnected, or has not replied, for too long."""
        settings = self._limits.settings
        for request in self.requests.values():
            if request.settled:
                continue
            node = self._node.get(request.client) if request.node is None else request.node
            grace = settings.reconnect_grace if node is None else settings.absence
            seen = self._started if node is None else self._last_seen[node]
            if seen < self._polled and now - max(seen, request.since) > grace:
                self._fail(request, f"it was disconnected for {grace:g} seconds")
            elif now - request.since > settings.answer:
                self._fail(request, f"it has not replied for {settings.answer:g} seconds")

    def _fail(self, request: PendingRequest, why: str, malicious: bool = False, sent_nothing: bool = False) -> None:
        """Mark a request as settled, and queue a `ClientFailure` for it."""
        request.settled = True
        self.replies.append(ClientFailure(request.client, request.header.round, why[:_REASON], malicious, sent_nothing))


def _describe_flower_error(message: Any) -> str:
    return f"Flower reports: {str(message.error.reason or message.error.code)[-_REASON:]}"

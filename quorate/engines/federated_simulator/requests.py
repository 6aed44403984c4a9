"""Requests in flight between a simulated server and its clients: transfers, computations, replies and disconnections.

The server sends a request, the client computes, and sends its reply. Transfers share the links of the server and of
each client (`engines/simulator/network.py`). Events happen in the order of (virtual time, order of scheduling).
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from math import inf

import torch
from torch import Tensor

from quorate.core.cluster import Cluster, values_by_machine
from quorate.core.errors import QuorateError
from quorate.core.messages import Message, Ragged
from quorate.core.prng import Rand
from quorate.core.trees import Tree, branch, leaf
from quorate.engines.federated_simulator.availability import ClientAvailability, Disconnection
from quorate.engines.simulator.network import Network, Sides
from quorate.engines.trace import Trace
from quorate.federated import InMemoryReply, Request
from quorate.privacy.secure_aggregation import KINDS as SECURE_KINDS

_STEP, _LOSS, _CUT = range(3)  # kinds of events: the end of a phase, a disconnection, a partition
_KINDS = ("train", "evaluate", "alone", *SECURE_KINDS)  # of requests; checkpoints hold their places


class Phase(IntEnum):
    """The progress of a request."""

    REQUESTING = 0
    """The server sends the request."""
    COMPUTING = 1
    """The request has left the server, and the client computes until `due`."""
    REPLYING = 2
    """The client sends its reply."""
    ARRIVING = 3
    """The reply has left the client, and arrives when `due`."""
    ARRIVED = 4
    """The reply waits for the server's program."""
    LOST = 5
    """The client has disconnected, which the server detects when `due`."""


@dataclass
class InFlightRequest:
    """A request to one client, and its reply.

    Args:
        number: the request's number, counted from 1.
        disconnection: when the client will disconnect, if it still works on the request then.
        since: seconds of the clock when the phase began.
        due: when the phase ends; inf during a transfer.
        order: sequence number of the event that ends the phase, which orders simultaneous events.
        result: the client's memory afterwards and its reply, once they are computed.
    """

    client: int
    request: Request
    number: int
    disconnection: Disconnection
    since: float
    phase: Phase = Phase.REQUESTING
    due: float = inf
    order: int = 0
    result: tuple[Tree, InMemoryReply] | QuorateError | None = None


class RequestSimulator:
    """Simulates the requests of a server to its clients.

    Args:
        size: number of clients; machine number `size` is the server.
        cluster: the machines and links that the run is charged for.
        rand: random stream for the clients' varying speeds.
        trace: the trace that records transfers and computations.
        cost: returns the number of gradients of single samples that a request takes.
        compute: sets the result of a request; it may compute others as well.
        coding: returns the seconds of encoding and decoding on a machine whose `encoding` is 1; None: they take none.
    """

    def __init__(
        self,
        size: int,
        cluster: Cluster,
        rand: Rand,
        availability: ClientAvailability,
        trace: Trace,
        cost: Callable[[InFlightRequest], int],
        compute: Callable[[InFlightRequest], None],
        coding: Callable[[Request], float] | None = None,
    ) -> None:
        self._server, self._cluster, self._rand = size, cluster, rand
        self._availability, self._trace, self._cost, self._compute = availability, trace, cost, compute
        self._coding, self._encoding = coding, values_by_machine(cluster, size + 1, "encoding")
        up, down, self._latency = (
            values_by_machine(cluster, size + 1, field) for field in ("uplink", "downlink", "latency")
        )
        self._network = Network(up, down)
        self._speeds: dict[int, Callable[[int, int], float]] = {}
        self.clock = 0.0
        self.requests: dict[int, InFlightRequest] = {}
        """The requests that are in flight or in the inbox, by number."""
        self.busy: dict[int, InFlightRequest] = {}
        """The requests in flight, by client."""
        self.inbox: deque[InFlightRequest] = deque()
        """The requests whose reply has arrived, or whose client was detected to have disconnected."""
        self._events: list[tuple[float, int, int, int]] = []
        self._sent = self._scheduled = 0

    def begin(self, clock: float) -> None:
        """Set the clock to seconds, and schedule the partitions after that."""
        self.clock = clock
        edges = {time for each in self._availability.partitions for time in (each.start, each.end)}
        self._events = [(time, -1, _CUT, 0) for time in sorted(edges) if clock <= time < inf]

    def send(self, client: int, request: Request) -> None:
        """Send a request to a client that is not busy."""
        self._sent += 1
        disconnection = self._availability.disconnection(client, self.clock)
        pending = InFlightRequest(client, request, self._sent, disconnection, self.clock)
        self.requests[pending.number] = self.busy[client] = pending
        if disconnection.at < inf:
            self._schedule_event(disconnection.at, _LOSS, pending.number)
        if disconnection.at > self.clock:
            self._network.transfer(self._server, client, request.bytes, self.clock, self._transfer_callback(client))

    def cancel(self, client: int) -> None:
        """Cancel the request that a client works on."""
        del self.requests[self.busy.pop(client).number]
        self._network.drop(client)
        self._trace.truncate_computations(client, self.clock)

    def take(self) -> InFlightRequest:
        """Take the first request out of the inbox; its result is there, unless its client has disconnected."""
        pending = self.inbox.popleft()
        del self.requests[pending.number]
        if pending.phase == Phase.ARRIVED:
            self._compute(pending)  # again, if it had failed before a checkpoint
        return pending

    def advance(self, until: float) -> bool:
        """Process the next event; False if there is none up to `until` seconds of the clock."""
        while self._events and not self._is_valid(*self._events[0]):
            heapq.heappop(self._events)
        time = self._events[0][0] if self._events else inf
        end = self._network.next_end(self.clock) if time > self.clock else inf  # events of this instant come first
        if min(time, end) > until or min(time, end) == inf:
            return False
        self.clock = max(self.clock, min(time, end))
        if end < time:
            self._network.finish(end)
            return True
        _, _, kind, number = heapq.heappop(self._events)
        if kind == _CUT:
            self._network.cut(self._active_partitions())
        elif kind == _LOSS:
            self._disconnect(self.requests[number])
        else:
            self._end_phase(self.requests[number])
        return True

    def _active_partitions(self) -> list[Sides]:
        """Return the two sides of each network partition that is in effect now."""
        return [each.sides for each in self._availability.partitions if each.start <= self.clock < each.end]

    def _is_valid(self, time: float, order: int, kind: int, number: int) -> bool:
        """Return whether an event still happens: its request may have been cancelled, or be in another phase."""
        pending = self.requests.get(number)
        if kind == _CUT or pending is None:
            return kind == _CUT
        return pending.phase < Phase.ARRIVING if kind == _LOSS else pending.order == order

    def _schedule_event(self, time: float, kind: int, number: int) -> int:
        """Schedule an event for a request, and return its sequence number."""
        self._scheduled += 1
        heapq.heappush(self._events, (time, self._scheduled, kind, number))
        return self._scheduled

    def _begin_phase(self, pending: InFlightRequest, phase: Phase, due: float) -> None:
        """Move a request into a phase, and schedule the phase's end at time `due`."""
        pending.phase, pending.since, pending.due = phase, self.clock, due
        pending.order = self._schedule_event(due, _STEP, pending.number)

    def _transfer_callback(self, client: int) -> Callable[[], None]:
        """Return the callback for the end of a transfer from or to a client."""

        def on_transfer_end() -> None:
            """Start the client's computation after a request's transfer, or schedule the arrival after a reply's."""
            pending = self.busy[client]
            (self._start_computing if pending.phase == Phase.REQUESTING else self._schedule_reply_arrival)(pending)

        return on_transfer_end

    def _start_computing(self, pending: InFlightRequest) -> None:
        """Schedule a client's computation, now that the request has left the server."""
        client, request = pending.client, pending.request
        arrival = self.clock + self._latency[self._server] + self._latency[client]
        self._trace.record_send(self._server, client, request.bytes, pending.since, arrival)
        self._trace.busy(self._server, "sending", pending.since, self.clock)
        if client not in self._speeds:
            self._speeds[client] = self._cluster.speed(client, self._rand)
        samples = self._cost(pending)
        self._trace.record_samples(client, samples)
        seconds = self._speeds[client](request.round, 0) * samples
        if self._coding is not None and self._encoding[client]:
            seconds += self._encoding[client] * self._coding(request)
        slowdown = self._availability.slowdown(client)
        spans = [(arrival, arrival + seconds)] if slowdown is None else slowdown.spans(arrival, seconds)
        for start, end in spans:
            self._trace.busy(client, "computing", start, end)
        self._begin_phase(pending, Phase.COMPUTING, spans[-1][1])

    def _schedule_reply_arrival(self, pending: InFlightRequest) -> None:
        """Schedule the arrival of a reply, now that it has left the client."""
        assert isinstance(pending.result, tuple)
        client, size = pending.client, pending.result[1].bytes
        arrival = self.clock + self._latency[client] + self._latency[self._server]
        self._trace.record_send(client, self._server, size, pending.since, arrival)
        self._trace.busy(client, "sending", pending.since, self.clock)
        self._begin_phase(pending, Phase.ARRIVING, arrival)

    def _disconnect(self, pending: InFlightRequest) -> None:
        """Drop a disconnected client's transfers, and mark its request as lost until the server detects that."""
        self._network.drop(pending.client)
        self._trace.truncate_computations(pending.client, self.clock)
        self._begin_phase(pending, Phase.LOST, pending.disconnection.detected)

    def _end_phase(self, pending: InFlightRequest) -> None:
        """End a request's current phase: start sending the reply after computing, or else move it to the inbox."""
        client = pending.client
        if pending.phase != Phase.COMPUTING:
            if pending.phase == Phase.ARRIVING:
                pending.phase = Phase.ARRIVED
            del self.busy[client]
            pending.order = 0
            self.inbox.append(pending)
            return
        self._compute(pending)
        if isinstance(pending.result, tuple):
            pending.phase, pending.since, pending.due, pending.order = Phase.REPLYING, self.clock, inf, 0
            size = pending.result[1].bytes
            self._network.transfer(client, self._server, size, self.clock, self._transfer_callback(client))
        else:
            arrival = self.clock + self._latency[client] + self._latency[self._server]
            self._begin_phase(pending, Phase.ARRIVING, arrival)

    def state(self) -> Tree:
        """Return all requests in flight, for a checkpoint."""
        *flows, ports = self._network.state()
        losses = [[time, order, number] for time, order, kind, number in self._events if kind == _LOSS]
        return {
            "errands": requests_to_tree(self.requests.values()),
            "count": torch.tensor([self._sent, self._scheduled]),
            "inbox": torch.tensor([each.number for each in self.inbox], dtype=torch.int64),
            "losses": _rows_to_tensor(losses, 3),
            "flows": _rows_to_tensor(flows, 7),
            "ports": torch.tensor(ports, dtype=torch.float64),
        }

    def load(self, state: Tree) -> None:
        """Restore the simulator from what `state` returned, so that it continues bit for bit."""
        self._sent, self._scheduled = (int(count) for count in leaf(state, "count").tolist())
        self.requests = {pending.number: pending for pending in requests_from_tree(branch(state, "errands"))}
        self.inbox = deque(self.requests[int(number)] for number in leaf(state, "inbox").tolist())
        arrived = {pending.number for pending in self.inbox}
        self.busy = {each.client: each for each in self.requests.values() if each.number not in arrived}
        for each in self.busy.values():
            if each.order:
                heapq.heappush(self._events, (each.due, each.order, _STEP, each.number))
        for time, order, number in leaf(state, "losses").tolist():
            heapq.heappush(self._events, (time, int(order), _LOSS, int(number)))
        flows, ports = leaf(state, "flows").tolist(), leaf(state, "ports").tolist()
        self._network.load([*flows, ports], self._active_partitions(), lambda a, b: self._transfer_callback(min(a, b)))


def _rows_to_tensor(rows: Sequence[Sequence[float]], width: int) -> Tensor:
    """Convert rows of numbers to a float64 tensor of shape (n, width), also if there are no rows."""
    return torch.tensor(rows, dtype=torch.float64).reshape(-1, width)


def requests_to_tree(requests: Iterable[InFlightRequest]) -> Tree:
    """Serialize in-flight requests as a tree of tensors; each round's broadcast is stored only once."""
    each: dict[str, Tree] = {}
    broadcasts: dict[str, Tree] = {}
    for pending in requests:
        request, disconnection = pending.request, pending.disconnection
        broadcasts[_broadcast_key(request.kind, request.round)] = {
            name: _message_to_tree(message) for name, message in request.tensors.items()
        }
        facts = [pending.client, request.round, pending.phase, _KINDS.index(request.kind), pending.order]
        times = [pending.since, pending.due, disconnection.at, disconnection.detected]
        one: dict[str, Tensor | Tree] = {
            "facts": torch.tensor([float(fact) for fact in facts], dtype=torch.float64),
            "times": torch.tensor(times, dtype=torch.float64),
            "why": torch.tensor(list(disconnection.why.encode()), dtype=torch.uint8),
            "numbers": _numbers_to_tree(request.numbers),
        }
        if isinstance(pending.result, tuple):
            memory, reply = pending.result
            messages = {name: _message_to_tree(message) for name, message in reply.messages.items()}
            one["result"] = {
                "is": torch.ones(1),
                "memory": memory,
                "messages": messages,
                "numbers": _numbers_to_tree(reply.numbers),
            }
        each[str(pending.number)] = one
    return {"each": each, "requests": broadcasts}


def requests_from_tree(tree: Tree) -> list[InFlightRequest]:
    """Restore the requests that `requests_to_tree` stored, in order of number; a failed computation is repeated."""
    each, broadcasts = branch(tree, "each"), branch(tree, "requests")
    tensors = {
        key: {name: _message_from_tree(branch(branch(broadcasts, key), name)) for name in branch(broadcasts, key)}
        for key in broadcasts
    }
    requests = []
    for number in sorted(each, key=int):
        one = branch(each, number)
        client, round, phase, kind, order = (int(fact) for fact in leaf(one, "facts").tolist())
        since, due, at, detected = leaf(one, "times").tolist()
        numbers = _numbers_from_tree(branch(one, "numbers"))
        request = Request(round, tensors.get(_broadcast_key(_KINDS[kind], round), {}), numbers, _KINDS[kind])
        disconnection = Disconnection(at, detected, bytes(leaf(one, "why").tolist()).decode())
        result = None
        if "result" in one:
            held = branch(one, "result")
            messages = {
                name: _message_from_tree(branch(branch(held, "messages"), name)) for name in branch(held, "messages")
            }
            reply = InMemoryReply(client, round, messages, _numbers_from_tree(branch(held, "numbers")), request.kind)
            result = branch(held, "memory"), reply
        pending = InFlightRequest(client, request, int(number), disconnection, since, Phase(phase), due, order, result)
        requests.append(pending)
    return requests


def _broadcast_key(kind: str, round: int) -> str:
    """Return the key "<kind>-<round>" that identifies a broadcast request."""
    return f"{kind}-{round}"


def _message_to_tree(message: Message) -> Tree:
    """Convert a message to a dict of its tensors keyed by position, with a marker if it is `Ragged`."""
    parts: dict[str, Tensor | Tree] = {str(place): tensor for place, tensor in enumerate(message)}
    return parts | {"ragged": torch.ones(1)} if isinstance(message, Ragged) else parts


def _message_from_tree(tree: Tree) -> Message:
    """Rebuild a message from the result of `_message_to_tree`, cloning its tensors."""
    names = sorted((name for name in tree if name != "ragged"), key=int)
    parts = tuple(leaf(tree, name).clone() for name in names)  # sums depend on where in memory a tensor begins
    return Ragged(parts) if "ragged" in tree else parts


def _numbers_to_tree(numbers: Mapping[str, float]) -> Tree:
    """Convert each named number to a float64 tensor of one element."""
    return {name: torch.tensor([value], dtype=torch.float64) for name, value in numbers.items()}


def _numbers_from_tree(tree: Tree) -> dict[str, float]:
    """Convert each named one-element tensor back to a float."""
    return {name: float(leaf(tree, name).item()) for name in tree}

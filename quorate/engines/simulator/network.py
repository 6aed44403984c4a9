"""A network on a virtual clock: transfers share each node's uplink and downlink with max-min fairness.

Max-min fair rates, found by progressive filling, are what many long-lived TCP flows approach: no transfer can get a
higher rate without lowering one that is not higher than its own. A change recomputes only the rates that it can reach.

Source: Bertsekas and Gallager, "Data Networks", 2nd edition, section 6.5.2.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from math import inf
from types import MappingProxyType

from quorate.core.cluster import Site

_UP, _DOWN = 0, 1
Port = tuple[int, int]
"""A node's uplink or downlink: (node, `_UP` or `_DOWN`); the sites' links are numbered after those of the nodes."""
Sides = tuple[frozenset[int], frozenset[int]]
"""The two sides of a partition."""


@dataclass(frozen=True)
class Transport:
    """The costs of a message in addition to its bytes and one latency.

    Args:
        framing: bytes on the wire per byte of a message.
        duplex_loss: fraction of a link's rate that is lost while there is also traffic in the other direction.
        rendezvous: latencies before a message of tag 0 moves, for the receiver's request (the rendezvous protocol).
        hop_latencies: latencies of each hop of a ring.
        start_latencies: latencies until a collective starts to move.
        eager_limit: bytes up to which a hop takes one latency, since nothing is requested.
        overhead: seconds of a worker's processor per message (the overhead of the LogP model).
    """

    framing: float = 1.0
    duplex_loss: float = 0.0
    rendezvous: float = 0.0
    hop_latencies: float = 1.0
    start_latencies: float = 0.0
    eager_limit: int = 0
    overhead: float = 0.0

    @property
    def ring_framing(self) -> float:
        """Bytes on the wire per byte in a ring, whose workers all send and receive at once."""
        return self.framing / (1 - self.duplex_loss)

    def ring_latencies(self, hops: int, size: float) -> float:
        """Return how many latencies a ring collective with `hops` hops takes on tensors of `size` bytes."""
        if hops == 0:
            return 0.0
        return self.start_latencies + hops * (1.0 if size <= self.eager_limit else self.hop_latencies)


IDEAL = Transport()
GLOO = Transport(
    framing=1514 / 1448,
    duplex_loss=0.08,
    rendezvous=1.0,
    hop_latencies=2.0,
    start_latencies=1.0,
    eager_limit=8,
    overhead=0.3e-3,
)
"""gloo 2.13 over TCP and Ethernet, as measured between network namespaces of 10 Mbit/s to 1 Gbit/s.

See benchmarks/simulator/fidelity.py and benchmarks/slow_links/collectives.py.
"""
TRANSPORTS = {"ideal": IDEAL, "gloo": GLOO}
"""The transports, by the names that a cluster description uses for them."""


_ONCE: Mapping[Port, float] = MappingProxyType({})


class Flow:
    """A transfer under way, through some ports; if `ports` is None, through all of them at once.

    Between two nodes, these are the uplink of one and the downlink of the other; in a ring, both of every node. Then
    come the links of sites. `crossings` says how often each byte passes a port, if not once.
    """

    __slots__ = ("crossings", "done", "number", "ports", "rate", "remaining", "since", "version")

    def __init__(
        self,
        number: int,
        ports: tuple[Port, ...] | None,
        size: float,
        now: float,
        done: Callable[[], None],
        crossings: Mapping[Port, float] = _ONCE,
    ) -> None:
        """Create a simulated transfer of `size` bytes through `ports` (all ports if None), with no rate yet."""
        self.number, self.ports, self.remaining, self.since, self.done = number, ports, size, now, done
        self.crossings = crossings
        self.rate, self.version = 0.0, 0

    @property
    def is_collective(self) -> bool:
        """Whether this flow belongs to a ring collective rather than a transfer between two nodes."""
        return self.ports is None or self.ports[0][0] == self.ports[1][0]


class Network:
    """A simulated network of n nodes connected to one switch, with optional shared links between sites.

    Args:
        up: bytes per second that each node can send, `inf` for no limit.
        down: bytes per second that each node can receive.
        latency: seconds from each node to the switch.
        transport: additional costs of messages; of these, only the duplex loss applies to the transfers themselves.
        sites: nodes that share a link to all others.
    """

    def __init__(
        self,
        up: Sequence[float],
        down: Sequence[float],
        latency: Sequence[float] = (),
        transport: Transport = IDEAL,
        sites: Sequence[Site] = (),
    ) -> None:
        """Set the uplink and downlink capacities of each node and site of a simulated network."""
        self.latency, self.transport, self._size = latency, transport, len(up)
        self._capacity = {(node, _UP): rate for node, rate in enumerate(up)}
        self._capacity |= {(node, _DOWN): rate for node, rate in enumerate(down)}
        self._narrowest = min(self._capacity.values(), default=inf)
        self._sites = {node: (number, site) for number, site in enumerate(sites, len(up)) for node in site.ranks}
        for number, site in enumerate(sites, len(up)):
            self._capacity |= {(number, _UP): site.uplink, (number, _DOWN): site.downlink}
        self._at: dict[Port, dict[int, Flow]] = {}
        self._collectives: dict[int, Flow] = {}
        self._changed: set[Port] = set()
        self._all_changed = False
        self._cuts: tuple[Sides, ...] = ()
        self._ends: list[tuple[float, int, int, Flow]] = []
        self._started = 0

    def transfer(self, src: int, dst: int, size: float, now: float, done: Callable[[], None]) -> None:
        """Start to send `size` bytes; `done` is called when the last one has left."""
        self._start(self._route(src, dst), size, now, done)

    def _route(self, src: int, dst: int) -> tuple[Port, ...]:
        """Return the ports that a transfer from `src` to `dst` passes through."""
        return ((src, _UP), (dst, _DOWN), *self._site_ports(src, dst))

    def _site_ports(self, src: int, dst: int) -> tuple[Port, ...]:
        """Return the site links that a transfer between two nodes crosses; none if they are at the same site."""
        ends = self._sites.get(src), self._sites.get(dst)
        if ends[0] == ends[1]:
            return ()
        return tuple((end[0], way) for way, end in enumerate(ends) if end is not None)

    def delay(self, src: int, dst: int) -> float:
        """Return the latency in seconds of a message between two nodes, excluding the transfer time of its bytes."""
        seconds = self.latency[src] + self.latency[dst]
        if self._sites and self._site_ports(src, dst):
            seconds += sum(self._sites[node][1].latency for node in (src, dst) if node in self._sites)
        return seconds

    def hop(self, nodes: Sequence[int], *, in_ring: bool = True) -> float:
        """Return the latency in seconds of one hop of a collective among `nodes`.

        Without sites, or if all nodes send to all at once, it is that of the slowest path. In a ring, the latency
        between sites is averaged over the hops, since few of them cross sites.
        """
        slowest = 2 * max((self.latency[node] for node in nodes), default=0.0)
        if not self._sites or len(nodes) < 2:
            return slowest
        pairs = _ring(nodes) if in_ring else [(a, b) for a in nodes for b in nodes]
        further = [self.delay(a, b) - self.latency[a] - self.latency[b] for a, b in pairs]
        return slowest + (sum(further) / len(further) if in_ring else max(further))

    def collective(
        self,
        size: float,
        now: float,
        done: Callable[[], None],
        nodes: Sequence[int] | None = None,
        *,
        in_ring: bool = True,
    ) -> None:
        """Start to pass `size` bytes through every node's uplink and downlink at one rate, as a ring does.

        Args:
            size: bytes through each link. If all nodes take part, this includes the transport's overhead in a ring
                (`Transport.ring_framing`); for a subset only the framing, since the duplex loss is then applied here.
            nodes: the nodes that take part; None for all.
            in_ring: each node sends to the next one only, and not an equal part to every other one.
        """
        crossings = dict[Port, float]()
        if self._sites:
            if nodes is None:
                nodes, size = range(self._size), size * (1 - self.transport.duplex_loss)
            pairs = _ring(nodes) if in_ring else [(a, b) for a in nodes for b in nodes]
            for port in (port for pair in pairs for port in self._site_ports(*pair)):
                crossings[port] = crossings.get(port, 0.0) + (1.0 if in_ring else 1 / (len(nodes) - 1))
        ports = None if nodes is None else tuple((node, way) for node in nodes for way in (_UP, _DOWN))
        self._start(None if ports is None else (*ports, *crossings), size, now, done, crossings or _ONCE)

    def _start(
        self,
        ports: tuple[Port, ...] | None,
        size: float,
        now: float,
        done: Callable[[], None],
        crossings: Mapping[Port, float] = _ONCE,
    ) -> None:
        """Add a flow through the given ports (all ports if None), and mark the affected rates as outdated."""
        self._started += 1
        flow = Flow(self._started, ports, size, now, done, crossings)
        if ports is None:
            self._collectives[flow.number] = flow
            self._all_changed = True
        else:
            for port in ports:
                self._at.setdefault(port, {})[flow.number] = flow
            self._changed.update(self._affected_ports(ports))

    def next_end(self, now: float) -> float:
        """Return when the next transfer ends if none starts before; `inf` if there is none."""
        if self._changed or self._all_changed:
            self._update_rates(now)
        while self._ends and self._ends[0][2] != self._ends[0][3].version:
            heapq.heappop(self._ends)
        return self._ends[0][0] if self._ends else inf

    def finish(self, now: float) -> None:
        """End all transfers that are complete at `now`, in the order in which they started."""
        complete = []
        while self._ends and (self._ends[0][0] <= now or self._ends[0][2] != self._ends[0][3].version):
            _, _, version, flow = heapq.heappop(self._ends)
            if version == flow.version:
                complete.append(flow)
        complete.sort(key=lambda flow: flow.number)
        for flow in complete:
            self._remove(flow)
        for flow in complete:
            flow.done()

    def _remove(self, flow: Flow) -> None:
        """Remove a flow, invalidate its scheduled end, and mark the affected rates as outdated."""
        flow.version = -1
        if flow.ports is None:
            del self._collectives[flow.number]
            self._all_changed = True
        else:
            for port in flow.ports:
                del self._at[port][flow.number]
                if not self._at[port]:
                    del self._at[port]
            self._changed.update(self._affected_ports(flow.ports))

    def _affected_ports(self, ports: tuple[Port, ...]) -> tuple[Port, ...]:
        """Return the given ports and, with duplex loss, their opposite directions, whose capacity depends on them."""
        return (*ports, *((node, 1 - way) for node, way in ports)) if self.transport.duplex_loss else ports

    def drop(self, node: int) -> None:
        """Abort all transfers from and to a node, except collectives; their `done` is never called."""
        for port in ((node, _UP), (node, _DOWN)):
            for flow in list(self._at.get(port, {}).values()):
                if not flow.is_collective:
                    self._remove(flow)

    def state(self) -> list[list[float]]:
        """Return the transfers between two nodes that are under way, for a checkpoint.

        Returns:
            [number, from, to, remaining bytes, since when, bytes per second from then on, whether it has a rate yet] of
            each, and at last [number of transfers so far, and the ports whose rates are to be recomputed].
        """
        flows = {number: flow for port in self._at.values() for number, flow in port.items()}
        rows = [
            [number, flow.ports[0][0], flow.ports[1][0], flow.remaining, flow.since, flow.rate, float(flow.version > 0)]
            for number, flow in sorted(flows.items())
            if flow.ports is not None
        ]
        return [*rows, [self._started, *(float(part) for port in sorted(self._changed) for part in port)]]

    def load(
        self,
        state: Sequence[Sequence[float]],
        cuts: Collection[Sides],
        done: Callable[[int, int], Callable[[], None]],
    ) -> None:
        """Restore the transfers in progress from the result of `state`, bit-exactly.

        Args:
            cuts: see `cut`.
            done: returns the completion callback for a transfer, given its source and destination.
        """
        *rows, (started, *ports) = state
        self._started, self._cuts = int(started), tuple(cuts)
        self._changed = {(int(node), int(way)) for node, way in zip(ports[::2], ports[1::2], strict=True)}
        for number, src, dst, remaining, since, rate, has_rate in rows:
            ends = int(src), int(dst)
            flow = Flow(int(number), self._route(*ends), remaining, since, done(*ends))
            flow.rate, flow.version = rate, int(has_rate)
            for port in flow.ports or ():
                self._at.setdefault(port, {})[flow.number] = flow
            if rate and has_rate:
                heapq.heappush(self._ends, (since + remaining / rate, flow.number, flow.version, flow))

    def cut(self, cuts: Collection[Sides]) -> None:
        """Partition the network: transfers between the two sides of a pair wait until it is no longer cut."""
        self._cuts, self._all_changed = tuple(cuts), True

    def _is_cut(self, flow: Flow) -> bool:
        """Return whether an active network partition blocks a flow."""
        if flow.ports is None:
            return True
        nodes = {node for node, _ in flow.ports}
        return any(not nodes.isdisjoint(a) and not nodes.isdisjoint(b) for a, b in self._cuts)

    def _update_rates(self, now: float) -> None:
        """Recompute the max-min fair rates of the affected flows, and reschedule their completion times."""
        if self._collectives or self._all_changed:
            flows = {number: flow for port in self._at.values() for number, flow in port.items()} | self._collectives
        else:
            flows = self._reachable(self._changed)
        self._changed, self._all_changed = set(), False
        stopped = {number for number, flow in flows.items() if self._is_cut(flow)} if self._cuts else set()
        rates = self._fill(flows, stopped)
        for number in sorted(flows):
            flow, rate = flows[number], rates[number]
            if rate == flow.rate and flow.version:
                continue
            if flow.rate and flow.rate != inf:
                flow.remaining = max(0.0, flow.remaining - flow.rate * (now - flow.since))
            flow.rate, flow.since = rate, now
            flow.version += 1
            if rate:
                heapq.heappush(self._ends, (now + flow.remaining / rate, number, flow.version, flow))

    def _reachable(self, ports: Iterable[Port]) -> dict[int, Flow]:
        """Return the flows through the given ports, and all flows transitively linked to them by shared ports."""
        flows: dict[int, Flow] = {}
        frontier, seen = list(ports), set(ports)
        while frontier:
            for number, flow in self._at.get(frontier.pop(), {}).items():
                if number not in flows:
                    flows[number] = flow
                    for port in self._affected_ports(flow.ports or ()):
                        if port not in seen:
                            seen.add(port)
                            frontier.append(port)
        return flows

    def _fill(self, flows: dict[int, Flow], stopped: set[int]) -> dict[int, float]:
        """Compute max-min fair rates by progressive filling: fix the flows through the bottleneck port, and repeat."""
        rates = dict.fromkeys(stopped, 0.0)
        ports = dict.fromkeys(port for flow in flows.values() for port in flow.ports or ())
        unfixed = {port: set(self._at[port]) - stopped for port in ports}
        left = {port: self._capacity[port] for port in unfixed}
        if self.transport.duplex_loss:
            for node, way in left:
                if self._at.get((node, 1 - way)):
                    left[node, way] *= 1 - self.transport.duplex_loss
        collectives, used = set(self._collectives) - stopped, 0.0
        places = {port: place for place, port in enumerate(unfixed)}

        def fair_share(port: Port) -> float:
            """Return each unfixed flow's rate under an equal split of a port's remaining capacity.

            The capacity is split among the unfixed flows and the collectives.
            """
            numbers = unfixed[port]
            if not numbers or left[port] == inf:
                return inf
            count = len(numbers) if port[0] < self._size else sum(_crossing_count(flows[n], port) for n in numbers)
            return max(0.0, left[port] - used) / (count + len(collectives))

        def build_share_heap() -> tuple[dict[Port, float], list[tuple[float, int, Port]]]:
            """Return each port's fair share, and a min-heap of the ports ordered by it."""
            shares = {port: fair_share(port) for port in unfixed}
            heap = [(share, places[port], port) for port, share in shares.items()]
            heapq.heapify(heap)
            return shares, heap

        shares, heap = build_share_heap()
        while len(rates) < len(flows):
            while heap and heap[0][0] != shares[heap[0][2]]:  # it has changed since
                heapq.heappop(heap)
            share, bottleneck = (heap[0][0], heap[0][2]) if heap else (inf, None)
            if collectives and max(0.0, self._narrowest - used) / len(collectives) < share:
                share, bottleneck = max(0.0, self._narrowest - used) / len(collectives), None
            if share == inf:
                rates |= dict.fromkeys(flows.keys() - rates.keys(), inf)
                break
            fixed = list(unfixed[bottleneck]) if bottleneck is not None else []
            changed = set[Port]()
            for number in fixed:
                rates[number] = share
                for port in flows[number].ports or ():
                    unfixed[port].discard(number)
                    left[port] -= share * _crossing_count(flows[number], port)
                    changed.add(port)
            if collectives:
                rates |= dict.fromkeys(collectives, share)
                used += share * len(collectives)
                collectives = set()
                shares, heap = build_share_heap()
                continue
            for port in changed:
                shares[port] = fair_share(port)
                heapq.heappush(heap, (shares[port], places[port], port))
        return rates


def _crossing_count(flow: Flow, port: Port) -> float:
    """Return how often each byte of a flow passes a port."""
    return flow.crossings.get(port, 1) if flow.crossings else 1


def _ring(nodes: Sequence[int]) -> list[tuple[int, int]]:
    """Return the pairs of neighbours in a ring."""
    return [(node, nodes[(place + 1) % len(nodes)]) for place, node in enumerate(nodes)]

"""Measures each worker's own link, as [cluster] describes it: uplink, downlink and latency.

A worker's uplink is the rate at which all others receive while it alone sends to them; its downlink is the rate at
which it receives while they all send to it. So a slow link does not hide a fast one, and no two measurements disturb
each other. Workers send to workers on other machines, if there are any. Finally, every worker sends to the next one, as
in a ring: links that share a cable, a switch or a processor each get their part of it.

Round-trip times are those that the kernel has measured on the process group's connections, so they include no time
spent in a process.
"""

from __future__ import annotations

import socket
import struct
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from math import inf, isfinite
from statistics import median
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from quorate.core.errors import RunError
from quorate.engines.processes.node import ProcessNode
from quorate.engines.processes.sockets import connected_sockets, duplicate
from quorate.engines.simulator.network import GLOO

Flow = tuple[int, int]
"""A pair of ranks: (sender, receiver)."""

_SMALLEST, _LARGEST = 16 << 10, 64 << 20  # bytes of a flow at first; of all flows together
_PIECES, _PARTS = 16, 8  # messages of a flow; parts of what arrives that are timed
_GROWTH = 8.0  # of a flow, at most, from one attempt to the next
_ENOUGH, _AIM = 0.15, 0.25  # seconds that a flow must take, and should take
_REPEATS, _DOUBTFUL_REPEATS = 2, 4  # repetitions of the final size; the maximum if the rates disagree
_ALIKE = 1.05  # ratio of the fastest to the slowest repetition up to which they agree
_ROUND_TRIPS = 8  # minimum duration of a flow, so that TCP has found the link's rate
_SHARED = 0.6  # of the expected rate, below which links are taken to share something
_CONFIRMATIONS = 3  # measurements that must confirm such a low rate
_MIN_RTT = 148  # where `struct tcp_info` of Linux has `tcpi_min_rtt`, in microseconds
_HOST_BYTES = 64


class Link(NamedTuple):
    """A worker's link to the switch.

    Args:
        host: the name of its machine.
        uplink: bytes per second on the wire.
        downlink: bytes per second on the wire.
        latency: seconds from the worker to the switch.
    """

    host: str
    uplink: float
    downlink: float
    latency: float


def measure_links(node: ProcessNode) -> list[Link]:
    """Measure all workers' links; all workers call this at the same time, and get the same result, by rank.

    Takes two to six seconds for each worker. All workers must already be running, since point-to-point connections are
    opened here.

    Raises:
        RunError: if there is a single worker, or the kernel measures no round trips.
        PeerError: if a worker does not take part.
    """
    if node.size == 1:
        raise RunError("a single worker has no link that could be measured", "--workers 2")
    names = gather(node, torch.tensor(list(node.host.encode()[:_HOST_BYTES].ljust(_HOST_BYTES, b"\0")), device="cpu"))
    hosts = [bytes(name.tolist()).rstrip(b"\0").decode(errors="replace") for name in names]
    trips = _round_trips(node)
    enough = max(_ENOUGH, _ROUND_TRIPS * float(trips[trips.isfinite()].max()))
    up, down, known = list[float](), list[float](), dict[tuple[Flow, ...], float]()
    for rank in range(node.size):
        others = _remote_ranks(hosts, rank)
        for rates, flows in (
            (up, tuple((rank, other) for other in others)),
            (down, tuple((other, rank) for other in others)),
        ):
            if flows not in known:
                known[flows], _ = _measure_rates(node, flows, enough)
            rates.append(known[flows])
    up, down = _adjust_for_contention(node, up, down, enough)
    latencies = fit_switch_latencies(trips, hosts)
    columns = (by_machine(hosts, each) for each in (_on_the_wire(up), _on_the_wire(down), latencies))
    return [Link(*each) for each in zip(hosts, *columns, strict=True)]


def _adjust_for_contention(
    node: ProcessNode, up: list[float], down: list[float], enough: float
) -> tuple[list[float], list[float]]:
    """Measure all workers sending in a ring, and lower the uplinks and downlinks that are repeatedly much slower."""
    flows, fastest = [(rank, (rank + 1) % node.size) for rank in range(node.size)], [0.0] * node.size
    for _ in range(_CONFIRMATIONS):
        fastest = list(map(max, fastest, _measure_rates(node, flows, enough)[1]))
        lowered = lower_contended_rates(up, down, flows, fastest)
        if lowered == (up, down):
            break
    return lowered


def _remote_ranks(hosts: Sequence[str], rank: int) -> list[int]:
    """Return the ranks on other machines; all other ranks if there are none."""
    distant = [other for other, host in enumerate(hosts) if host != hosts[rank]]
    return distant or [other for other in range(len(hosts)) if other != rank]


def by_machine(hosts: Sequence[str], values: Sequence[float]) -> list[float]:
    """Replace each rank's value by the median over the ranks on its machine, which share one link."""
    return [median(value for other, value in zip(hosts, values, strict=True) if other == host) for host in hosts]


def _on_the_wire(rates: Sequence[float]) -> list[float]:
    """Convert payload rates to rates on the wire, which include gloo's framing overhead."""
    return [rate * GLOO.framing for rate in rates]


def lower_contended_rates(
    up: Sequence[float], down: Sequence[float], flows: Sequence[Flow], rates: Sequence[float]
) -> tuple[list[float], list[float]]:
    """Return uplinks and downlinks, lowered where concurrent flows are much slower than expected.

    Args:
        up: each rank's sending rate when it is measured alone.
        down: each rank's receiving rate when it is measured alone.
        flows: the concurrent flows; each rank sends in one, and receives in one.
        rates: the measured rate of each flow.
    """
    new_up, new_down = list(up), list(down)
    for (src, dst), rate in zip(flows, rates, strict=True):
        both_ways = rate / (1 - GLOO.duplex_loss)  # the clock charges this loss by itself
        if both_ways < _SHARED * min(up[src], down[dst]):
            new_up[src], new_down[dst] = min(up[src], both_ways), min(down[dst], both_ways)
    return new_up, new_down


def fit_switch_latencies(trips: Tensor, hosts: Sequence[str]) -> list[float]:
    """Fit each rank's latency to the switch by least squares; a round trip is twice the sum of both ranks' latencies.

    Args:
        trips: (n, n), the seconds of round trips; inf where unknown.
        hosts: each rank's machine; only round trips between machines count, if there are any.
    """
    pairs = [(a, b) for a in range(len(hosts)) for b in _remote_ranks(hosts, a) if isfinite(float(trips[a, b]))]
    passed, seconds = np.zeros((len(pairs), len(hosts))), np.zeros(len(pairs))
    for row, (a, b) in enumerate(pairs):
        passed[row, [a, b]], seconds[row] = 2.0, float(trips[a, b])
    return [max(0.0, float(each)) for each in np.linalg.lstsq(passed, seconds, rcond=None)[0]]


def gather(node: ProcessNode, numbers: Tensor) -> Tensor:
    """All-gather a tensor of shape (...) from all workers, and stack the results as (n, ...)."""
    return torch.stack([message[0] for message in node.all_gather((numbers,), (numbers.to("meta"),)).wait()])


def _measure_rates(node: ProcessNode, flows: Sequence[Flow], enough: float) -> tuple[float, list[float]]:
    """Measure the bytes per second of concurrent flows: in total, and for each flow.

    The flows' sizes are adjusted until all take about equally long, and at least `enough` seconds.
    """
    sizes, found = [_SMALLEST] * len(flows), list[list[float]]()
    while len(found) < _REPEATS or (len(found) < _DOUBTFUL_REPEATS and _totals_differ(found)):
        transfer = partial(_Transfer, node.rank, flows, [size // _PIECES for size in sizes])
        own = node.start_call("a measurement of the links", transfer, lambda done: done.arrivals).wait()
        arrivals = gather(node, own).amax(0)
        spans = (arrivals[:, -1] - arrivals[:, 0]).clamp(min=1e-6).tolist()
        if min(spans) >= enough or sum(sizes) >= _LARGEST:
            single = [steady_rate(arrivals[each : each + 1], sizes[each : each + 1]) for each in range(len(sizes))]
            rates = [steady_rate(arrivals, sizes), *single]
            found.append(_broadcast_from_rank_0(node, torch.tensor(rates, dtype=torch.float64, device="cpu")))
            continue
        aim = enough * _AIM / _ENOUGH
        wanted = [max(_SMALLEST, size * min(_GROWTH, aim / span)) for size, span in zip(sizes, spans, strict=True)]
        scale = min(1.0, _LARGEST / sum(wanted))
        sizes = _broadcast_from_rank_0(
            node, torch.tensor([int(size * scale) + _PIECES for size in wanted], device="cpu")
        )
    return median(rates[0] for rates in found), [max(rates) for rates in zip(*found, strict=True)][1:]


def _totals_differ(found: Sequence[Sequence[float]]) -> bool:
    """Return whether the rates of all flows together differ between attempts."""
    together = [rates[0] for rates in found]
    return max(together) > _ALIKE * min(together)


def _broadcast_from_rank_0(node: ProcessNode, numbers: Tensor) -> list[Any]:
    """Return rank 0's values on all ranks: others may round differently, and unequal message sizes would crash gloo."""
    return list(gather(node, numbers)[0].tolist())


def steady_rate(arrivals: Tensor, sizes: Sequence[int]) -> float:
    """Return the combined bytes per second of several flows, as the median over equal parts of the received bytes.

    The median ignores a lost packet, behind which other packets wait and then arrive at once.

    Args:
        arrivals: arrival time in seconds of each flow's equally sized pieces, (flows, pieces).
        sizes: bytes of each flow.
    """
    times = arrivals.numpy()
    grid = np.unique(times[times >= times[:, 0].max()])  # from when all flows have begun
    arrived = np.zeros(len(grid))
    for of_flow, size in zip(times, sizes, strict=True):
        arrived += np.interp(grid, of_flow, np.arange(1, len(of_flow) + 1) * size / len(of_flow))
    marks = np.linspace(arrived[0], arrived[-1], _PARTS + 1)
    seconds = float(np.median(np.diff(np.interp(marks, arrived, grid))))
    return float(marks[1] - marks[0]) / max(seconds, 1e-9)


class _Transfer:
    """This worker's sends and receives for several concurrent flows, with the arrival time of each piece.

    Args:
        rank: this worker's rank.
        pieces: bytes of each flow's pieces.
    """

    def __init__(self, rank: int, flows: Sequence[Flow], pieces: Sequence[int]) -> None:
        """Start the clock, and post this rank's asynchronous sends and receives for a bandwidth measurement."""
        self._began = time.perf_counter()
        self.arrivals = torch.zeros(len(flows), _PIECES, dtype=torch.float64, device="cpu")
        """Seconds after the start; 0 of flows that this worker does not receive."""
        self._receives, self._sends = dict[int, list[Any]](), list[Any]()
        for number, ((src, dst), size) in enumerate(zip(flows, pieces, strict=True)):
            if dst == rank:
                buffers = [torch.empty(size, dtype=torch.uint8, device="cpu") for _ in range(_PIECES)]
                self._receives[number] = [dist.irecv(buffer, src) for buffer in buffers]
            elif src == rank:
                sent = torch.zeros(size, dtype=torch.uint8, device="cpu")
                self._sends += [dist.isend(sent, dst) for _ in range(_PIECES)]

    def wait(self) -> None:
        """Block until everything has arrived."""
        if self._receives:
            with ThreadPoolExecutor(len(self._receives)) as pool:
                list(pool.map(self._receive, self._receives))
        for send in self._sends:
            send.wait()

    def _receive(self, number: int) -> None:
        """Wait for the pieces of one flow, and record when each arrives."""
        for piece, receive in enumerate(self._receives[number]):
            receive.wait()
            self.arrivals[number, piece] = time.perf_counter() - self._began


def _round_trips(node: ProcessNode) -> Tensor:
    """Return the shortest round trips (n, n) between workers, in seconds; inf where the kernel has measured none.

    Raises:
        RunError: if it has measured none at all.
    """
    dist.barrier()  # connects those that are not connected yet
    mine = _list_tcp_connections()
    node.store.set(f"addresses/{node.rank}", "\n".join(own for own, _, _ in mine))
    gather(node, torch.zeros(1, device="cpu"))
    own = torch.full((node.size,), inf, dtype=torch.float64, device="cpu")
    for rank in range(node.size):
        addresses = set(node.store.get(f"addresses/{rank}").decode(errors="replace").split("\n"))
        if rank != node.rank:
            own[rank] = min((seconds for _, peer, seconds in mine if peer in addresses), default=inf)
    trips = gather(node, own)
    trips = torch.minimum(trips, trips.T)
    if not trips.isfinite().any():
        raise RunError("the kernel reports no round trips of TCP connections", "Linux 4.6 or newer")
    return trips


def _list_tcp_connections() -> list[tuple[str, str, float]]:
    """Return the local address, peer address and shortest round trip of each of this process's TCP connections."""
    found = []
    for descriptor in connected_sockets().values():
        with suppress(OSError, struct.error), duplicate(descriptor) as connection:
            if connection.family in (socket.AF_INET, socket.AF_INET6):
                facts = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 256)
                (microseconds,) = struct.unpack_from("=I", facts, _MIN_RTT)
                if 0 < microseconds < 2**32 - 1:
                    names = (
                        _format_socket_address(connection.getsockname()),
                        _format_socket_address(connection.getpeername()),
                    )
                    found.append((*names, microseconds / 1e6))
    return found


def _format_socket_address(name: Sequence[object]) -> str:
    """Return host and port of a socket's name, without the interface of a link-local address."""
    return f"{str(name[0]).partition('%')[0]} {name[1]}"

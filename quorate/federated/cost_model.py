"""The predicted cost of a federated round: bytes down and up, and virtual seconds, before any data is read."""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from rich.table import Table

from quorate.core import units
from quorate.core.cluster import Cluster, values_by_machine
from quorate.core.prng import Rand
from quorate.exchange.cost_model import SIZES, message_cost
from quorate.exchange.exchange import Exchange

_SAMPLES = 100  # samples per client for which the computing time is shown
_DRAWN = 200  # clients whose speeds are drawn


def rounds_table(program: Any, exchange: Exchange, cluster: Cluster, size: int, seed: int) -> Table:
    """Return a table of the bytes that a client receives and sends, and of the time that this takes.

    Args:
        program: the federated program, with its settings filled in.
        exchange: the exchange for the clients' updates.
        cluster: the machines; machine number `size` is the server.
        size: number of clients.
        seed: the run's seed.
    """
    assert isinstance(program, partial)
    at_once, links = _concurrent_clients(program, size), _link_properties(cluster, size)
    table = Table(
        box=None, pad_edge=False, title_justify="left", title=f"cost of a round, with {at_once} clients at a time"
    )
    table.add_column("size of a tensor")
    for heading in (
        "download",
        "upload",
        f"both, {at_once} clients",
        "transfer, median client",
        "transfer, slowest client",
    ):
        table.add_column(heading, justify="right")
    for each in SIZES:
        down, up = (sum(message_cost(way, each, size).messages) for way in (_downlink_exchange(program), exchange))
        times = _transfer_times(links, size, down, up, at_once)
        row = (down, up, at_once * (down + up))
        shown = [*map(units.size, row), *map(units.seconds, (statistics.median(times), max(times)))]
        table.add_row(units.size(each), *shown)
    drawn = range(0, size, max(1, size // _DRAWN))
    speeds = [_SAMPLES * cluster.speed(client, Rand(seed))(0, 0) for client in drawn]
    table.caption = (
        f"computing takes {units.seconds(statistics.median(speeds))} for {_SAMPLES} samples on the median client,"
        f" {units.seconds(max(speeds))} on the slowest"
    )
    table.caption_justify = "left"
    return table


def transfer_seconds(
    program: Any, exchange: Exchange, cluster: Cluster, size: int, down: float, up: float
) -> list[float]:
    """Return the seconds that each client needs per round to receive `down` and send `up` bytes of float32.

    The other arguments are those of `rounds_table`.
    """
    down, up = (
        sum(message_cost(way, each, size).messages)
        for way, each in ((_downlink_exchange(program), down), (exchange, up))
    )
    return _transfer_times(_link_properties(cluster, size), size, down, up, _concurrent_clients(program, size))


def _concurrent_clients(program: Any, size: int) -> int:
    """Return how many clients train at the same time: the program's `cohort` or `concurrency`, at most `size`."""
    return int(min(size, program.keywords.get("cohort", program.keywords.get("concurrency", size))))


def _downlink_exchange(program: Any) -> Exchange:
    """Return an `Exchange` with the program's server-to-client codec; uncompressed if there is none."""
    codec = program.keywords.get("downlink")
    return Exchange() if codec is None else Exchange(codec)


def _link_properties(cluster: Cluster, size: int) -> dict[str, Sequence[float]]:
    """Return the uplink, downlink and latency of every client and the server, by property name."""
    return {field: values_by_machine(cluster, size + 1, field) for field in ("uplink", "downlink", "latency")}


def _transfer_times(
    links: Mapping[str, Sequence[float]], size: int, down: float, up: float, at_once: int
) -> list[float]:
    """Return the seconds of each client's download and upload, with the server's links shared by `at_once` clients."""
    times = []
    for client in range(size):
        receiving = down / min(links["downlink"][client], links["uplink"][size] / at_once)
        sending = up / min(links["uplink"][client], links["downlink"][size] / at_once)
        times.append(receiving + sending + 2 * (links["latency"][client] + links["latency"][size]))
    return times

"""Simulated all-reduce time on unequal links: a ring and `load_balanced` (DeDLOC).

On the simulator's clock, for described clusters and for random ones (`--clusters`): seconds of an all-reduce of 4 MB by
a ring and by `load_balanced`, and the linear program's bound. The figures don't depend on the machine. `--quick` takes
10 random clusters.

Reading: The simulated time to sum 4 MB. Rows give how many workers have which upload and download bandwidth.
`load_balanced` lets workers with fast links sum larger parts; a ring gives all the same part. The lower bound is the
optimum of DeDLOC's linear program, in which transfers don't compete; it cannot be reached around a single fast worker.
Random clusters have 2 to 12 workers with links of 5 Mbit/s to 1 Gbit/s.
"""

from __future__ import annotations

import argparse
import random
from collections.abc import Sequence
from functools import partial
from typing import Any

import torch

from benchmarks.support.figures import figure, quartiles, run
from quorate.core.cluster import Cluster, Exceptional
from quorate.engines.simulator.simulator import Simulator
from quorate.exchange.collectives._link_shares import least_time
from quorate.exchange.collectives.load_balanced import load_balanced
from quorate.exchange.collectives.ring import ring

MBIT = 125e3  # bytes per second
D = 1_000_000
SPEEDUP = "speed-up of `load_balanced` over a ring"
Links = Sequence[tuple[float, float]]
"""What each worker can send and receive, in Mbit/s."""
DESCRIBED: dict[str, Links] = {
    "8 with 100/100": [(100, 100)] * 8,
    "2 with 1000/1000, 6 with 20/100": [(1000, 1000)] * 2 + [(20, 100)] * 6,
    "2 with 1000/1000, 4 with 100/100, 6 with 20/100, 4 with 5/50": [(1000, 1000)] * 2
    + [(100, 100)] * 4
    + [(20, 100)] * 6
    + [(5, 50)] * 4,
    "1 with 200/200, 15 with 20/100": [(200, 200)] + [(20, 100)] * 15,
}


def seconds(collective: Any, cluster: Cluster, n: int) -> float:
    """Return the virtual time until the last worker has the sum."""

    async def program(node: Any) -> float:
        await collective(node, torch.zeros(D))
        return float(node.now())

    return max(Simulator(n, cluster).run(program))


def compared(links: Links, latency: float) -> dict[str, float]:
    """Return the seconds of both collectives and of the linear program."""
    nodes = [
        Exceptional(ranks=(rank,), uplink=up * MBIT, downlink=down * MBIT) for rank, (up, down) in enumerate(links)
    ]
    cluster = Cluster(latency=latency, node=tuple(nodes))
    up, down = ([each * MBIT / (4 * D) for each in way] for way in zip(*links, strict=True))
    taken = {"ring": ring, "load_balanced": partial(load_balanced, cluster=cluster)}
    return {name: seconds(each, cluster, len(links)) for name, each in taken.items()} | {
        "lower bound": least_time(up, down)[0]
    }


def drawn(source: random.Random) -> tuple[Links, float]:
    """Draw 2 to 12 workers with links of 5 Mbit/s to 1 Gbit/s, and a latency."""
    n, latency = source.randint(2, 12), source.choice([0.0, 0.1e-3, 5e-3, 30e-3])
    return [(10 ** source.uniform(0.7, 3), 10 ** source.uniform(0.7, 3)) for _ in range(n)], latency


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--clusters", type=int, default=100)
    parser.add_argument("--quick", action="store_true")
    options = parser.parse_args()
    torch.set_num_threads(1)
    for name, links in DESCRIBED.items():
        found = compared(links, 0.0)
        place = {"table": "workers and their links, Mbit/s up/down", "row": name}
        for way, taken in found.items():
            figure(f"{name}, {way}: seconds", taken, unit="s", **place, column=way)
    source = random.Random(0)
    speedups = []
    for _ in range(10 if options.quick else options.clusters):
        found = compared(*drawn(source))
        speedups.append(found["ring"] / found["load_balanced"])
    slower = sum(each < 1 - 1e-9 for each in speedups)
    low, middle, high = quartiles(speedups)
    figure(f"random clusters of {len(speedups)} on which it is slower than a ring", slower, 0, at_least=False)
    row = f"{len(speedups)} random clusters"
    figure("speed-up over a ring", middle, quartiles=[low, high], table="clusters", row=row, column=SPEEDUP)


if __name__ == "__main__":
    run(main)

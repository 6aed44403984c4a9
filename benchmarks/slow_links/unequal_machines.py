"""The speed-up of `split_work` with more machines, slow ones, thin links, and different data.

QUORATE_DATA names the folder of the data. With `--case random`, a cluster has two to eight machines that are up to 4
times slower than the first, and whose links are up to 10 times thinner than 4 bits.

Reading: All runs use `"auto"` with `split_work` on the [workload](workloads.md#ordinary-scripts) that the row names.
The [speed-up](../benchmarks.md#speed-up) is over the fastest machine alone, and the last column says whether the model
is [as good](../benchmarks.md#as-good). Links have a [budget](../benchmarks.md#budget) of 4 bits unless the row gives
another, and a round trip takes 20 ms.

The real processes share two cores, and their steps are padded by sleeping. Their time is that of a fast worker. The
simulated machines take 0.2 s for a step, need no time for encoding, and never compete for a core. Simulated speed-ups
are therefore higher than real ones.
"""

from __future__ import annotations

import argparse
import random
from pathlib import Path
from statistics import mean
from typing import NamedTuple

from benchmarks.slow_links.finish_sooner import SECONDS, find_target
from benchmarks.support import ordinary_workloads, rented_lab
from benchmarks.support.figures import figure, run
from benchmarks.support.ordinary_runs import Job, Runs
from benchmarks.support.simulated_runs import FAST, Simulated, SimulatedRuns
from benchmarks.support.speed_ups import record_speed_up
from quorate.programs.local_steps.roster import Machine

WORKLOADS = ("ratings", "vae", "characters")
SIZES = (2, 4, 8, 16)


class Cluster(NamedTuple):
    """Machines, and the budget of a link whose slowdown is 1."""

    machines: tuple[Machine, ...]
    bits: float = 4.0


CLUSTERS = {
    "seven": Cluster((FAST,) * 7),
    "seven, and one at a quarter of the speed": Cluster((FAST,) * 7 + (Machine(4.0),)),
    "seven, and one with a tenth of the link": Cluster((FAST,) * 7 + (Machine(1.0, 10.0),)),
    "eight at 0.4 bits": Cluster((FAST,) * 8, 0.4),
    "eight at 0.04 bits": Cluster((FAST,) * 8, 0.04),
    "four": Cluster((FAST,) * 4),
    "two fast, two at half and four at a quarter": Cluster(tuple(map(Machine, (1.0, 1.0, 2.0, 2.0, *[4.0] * 4)))),
}
REAL = tuple(CLUSTERS)[:4]
TRANSPORTS = {"auto": "process group", "federation": "`federation=`"}


def show_simulated(runs: SimulatedRuns, clusters: dict[str, Cluster], table: str, options: argparse.Namespace) -> None:
    """Record a table of simulated speed-ups."""
    share = 0.1 if options.quick else 1.0
    cells = {
        (row, workload): [Simulated(workload, seed, share, *cluster) for seed in range(options.seeds)]
        for row, cluster in clusters.items()
        for workload in options.workload
    }
    runs.run([job for jobs in cells.values() for job in jobs])
    for (row, workload), jobs in cells.items():
        verdict = runs.judge(jobs)
        name = f"{row}: {workload}"
        place = {"table": f"{table}, simulated", "row": name}
        record_speed_up(name, verdict.speed_ups, verdict.metrics, verdict.limit, plan=runs.run(jobs)[0].plan, **place)


def show_random_clusters(runs: SimulatedRuns, workload: str) -> None:
    """Record what a random further machine does to 50 random clusters."""
    pairs = []
    for seed in range(50):
        draw = random.Random(seed)
        machines = (FAST, *(Machine(4 ** draw.random(), 10 ** draw.random()) for _ in range(draw.randint(2, 8))))
        pairs.append([Simulated(workload, machines=each) for each in (machines[:-1], machines)])
    runs.run([job for pair in pairs for job in pair])
    verdicts = [[runs.judge([job]) for job in pair] for pair in pairs]
    ratios = [more.speed_up / fewer.speed_up for fewer, more in verdicts]
    place = {"table": "a further machine in 50 random clusters; simulated", "row": workload}
    figure("least ratio", min(ratios), 0.9, column="least ratio of speed-ups", text=f"{min(ratios):.2f}", **place)
    figure("mean ratio", mean(ratios), column="mean ratio", text=f"{mean(ratios):.2f}", ratios=ratios, **place)
    worst = 100 * max(each.metric / each.limit - 1 for pair in verdicts for each in pair)
    figure("worst model", worst, column="largest change from the limit", text=f"{worst:+.1f} %", **place)


def show_real(runs: Runs, row: str, cluster: Cluster, workload: str, way: str) -> None:
    """Record the speed-up of real processes."""
    step = round(8 * SECONDS.get(workload, 0.015), 3)
    bits = cluster.bits * sum(each.numel() for each in runs.find_workload(workload)().model.parameters())
    steps = runs.run(Job(workload)).steps
    one = runs.run(Job(workload, step=step, share=0.02))
    slower, thinner = (tuple(each for each in factors if each > 1) for factors in zip(*cluster.machines, strict=True))
    link = (round(bits / step / 1000), "10ms")
    many = runs.run(Job(workload, way, len(cluster.machines), step=step, link=link, slower=slower, thinner=thinner))
    gain = one.count_seconds(steps) / many.seconds
    limit = find_target(runs, [Job(workload)], many.metric)
    place = {"table": f"real processes, {TRANSPORTS[way]}", "row": f"{row}: {workload}"}
    more = {"steps": many.steps, "seconds": many.seconds, "idle": many.idle}
    record_speed_up(f"{row}: {workload}, {way}", [gain], [many.metric], limit, **place, **more)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="a tenth of one workload, and one seed")
    parser.add_argument("--case", choices=["unequal", "sizes", "random", "real", "classes"], default="unequal")
    parser.add_argument("--workload", nargs="+", default=WORKLOADS, help="for `classes`: skewed, skewed-adam")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--store", type=Path, help="file that keeps finished runs, so that a series can continue")
    parser.add_argument("--netlab", help="command that lays out a shaped network; default: network.py")
    parser.add_argument("--cores", type=int, default=2, help="for simulated runs")
    options = parser.parse_args()
    if options.quick:
        options.seeds = 1
        options.workload = WORKLOADS[:1]
    runs = Runs(rented_lab.require_lab(options.netlab, *ordinary_workloads.FILES), options.store, None)
    simulated = SimulatedRuns(options.store and options.store.with_suffix(".simulated"), options.cores)
    if options.case == "unequal":
        show_simulated(simulated, CLUSTERS, "unequal machines and thin links", options)
    elif options.case == "sizes":
        clusters = {f"{size} at {bits:g} bits": Cluster((FAST,) * size, bits) for bits in (4.0, 0.4) for size in SIZES}
        show_simulated(simulated, clusters, "equal machines", options)
    elif options.case == "random":
        show_random_clusters(simulated, options.workload[0])
    else:
        clusters = {row: CLUSTERS[row] for row in REAL}
        if options.case == "classes":
            clusters = {"eight, with classes split by Dirichlet 0.1": Cluster((FAST,) * 8)}
        for workload in options.workload:
            for row, cluster in clusters.items():
                for way in TRANSPORTS:
                    show_real(runs, row, cluster, workload, way)


if __name__ == "__main__":
    run(main)

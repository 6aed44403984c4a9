"""The speed-up of `split_work` with more machines, slow ones, thin links, and different data.

QUORATE_DATA names the folder of the data. `stacked_workers` describes the simulation.

Reading: The speed-up and its condition are those above, over the fastest machine. The simulation of a process group has
Quorate's plan, rates and codecs, with steps of a second. It counts no packet headers and no start of processes, so it
flatters small models on thin links. Real runs have one seed, and the time of a fast worker. In a random cluster, two to
eight machines are up to 4 times slower than the first, and their links up to 10 times thinner than 4 bits.
"""

from __future__ import annotations

import argparse
import json
import random
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from statistics import mean
from typing import NamedTuple

from benchmarks.slow_links.finish_sooner import SECONDS, describe_gain, find_target
from benchmarks.support import ordinary_workloads, rented_lab, stacked_workers
from benchmarks.support.figures import figure, run
from benchmarks.support.forked_machines import FORK
from benchmarks.support.ordinary_runs import Job, Runs
from benchmarks.support.stacked_workers import Outcome
from quorate.programs._local_steps.roster import Machine

WORKLOADS = ("ratings", "vae", "characters")
SIZES = (2, 4, 8, 16, 32, 64)
FAST = Machine(1.0)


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


class Simulated(NamedTuple):
    """One simulated run."""

    workload: str
    cluster: Cluster
    seed: int = 0
    share: float = 1.0

    def run(self) -> Outcome:
        """Simulate it."""
        return stacked_workers.simulate(
            getattr(ordinary_workloads, self.workload.title()), *self.cluster, self.seed, self.share
        )


def simulate_all(jobs: Sequence[Simulated], store: Path | None) -> dict[Simulated, Outcome]:
    """Simulate on two cores what a file does not have yet."""
    known = {}
    if store is not None and store.exists():
        known = dict(map(json.loads, store.read_text().splitlines()))
    missing = [each for each in dict.fromkeys(jobs) if json.dumps(each) not in known]
    with ProcessPoolExecutor(2, FORK) as pool:
        for job, outcome in zip(missing, pool.map(Simulated.run, missing), strict=True):
            known[json.dumps(job)] = outcome
            if store is not None:
                with store.open("a") as file:
                    print(json.dumps([json.dumps(job), outcome]), file=file)
    return {each: Outcome(*known[json.dumps(each)]) for each in jobs}


def show_simulated(runs: Runs, clusters: dict[str, Cluster], table: str, options: argparse.Namespace) -> None:
    """Record a table of simulated speed-ups."""
    share = 0.1 if options.quick else 1.0
    cells = {
        (row, workload): [Simulated(workload, cluster, seed, share) for seed in range(options.seeds)]
        for row, cluster in clusters.items()
        for workload in options.workload
    }
    outcomes = simulate_all([job for jobs in cells.values() for job in jobs], options.simulated)
    for (row, workload), jobs in cells.items():
        metric = mean(outcomes[each].metric for each in jobs)
        gain = mean(outcomes[each].speed_up for each in jobs)
        limit = find_target(runs, [Job(workload, seed=each.seed, share=share) for each in jobs], metric)
        text = describe_gain(gain, metric, limit, digits=2)
        heading = f"{table}; simulated, {options.seeds} seed{'s' * (options.seeds > 1)}"
        more = {"metric": metric, "limit": limit, "plan": outcomes[jobs[0]].plan}
        figure(f"{row}: {workload}", gain, table=heading, row=row, column=workload, text=text, **more)


def show_random_clusters(runs: Runs, workload: str, store: Path | None) -> None:
    """Record what a random further machine does to 50 random clusters."""
    pairs = []
    for seed in range(50):
        draw = random.Random(seed)
        machines = (FAST, *(Machine(4 ** draw.random(), 10 ** draw.random()) for _ in range(draw.randint(2, 8))))
        pairs.append([Simulated(workload, Cluster(each)) for each in (machines[:-1], machines)])
    outcomes = simulate_all([job for pair in pairs for job in pair], store)
    ratios = [outcomes[more].speed_up / outcomes[fewer].speed_up for fewer, more in pairs]
    limit = find_target(runs, [Job(workload)], max(each.metric for each in outcomes.values()))
    place = {"table": "a further machine in 50 random clusters; simulated", "row": workload}
    figure("least ratio", min(ratios), 0.9, column="least ratio of speed-ups", text=f"{min(ratios):.2f}", **place)
    figure("mean ratio", mean(ratios), column="mean ratio", text=f"{mean(ratios):.2f}", ratios=ratios, **place)
    worst = 100 * (max(each.metric for each in outcomes.values()) / limit - 1)
    figure("worst model", worst, column="worst model", text=f"{worst:.1f} % worse", **place)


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
    text = describe_gain(gain, many.metric, limit, digits=2)
    place = {"table": "real processes", "row": f"{row}: {workload}", "column": TRANSPORTS[way]}
    more = {"metric": many.metric, "limit": limit, "steps": many.steps, "seconds": many.seconds, "idle": many.idle}
    figure(f"{row}: {workload}, {way}", gain, text=text, **place, **more)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="a tenth of one workload, and one seed")
    parser.add_argument("--case", choices=["unequal", "sizes", "random", "real", "classes"], default="unequal")
    parser.add_argument("--workload", nargs="+", default=WORKLOADS, help="for `classes`: skewed, skewed-adam")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--store", type=Path, help="file that keeps finished runs, so that a series can continue")
    parser.add_argument("--netlab", help="command that lays out a shaped network; default: network.py")
    options = parser.parse_args()
    options.simulated = options.store and options.store.with_suffix(".simulated")
    if options.quick:
        options.seeds = 1
        options.workload = WORKLOADS[:1]
    runs = Runs(rented_lab.require_lab(options.netlab, *ordinary_workloads.FILES), options.store, None)
    if options.case == "unequal":
        show_simulated(runs, CLUSTERS, "machines, at 4 bits unless stated", options)
    elif options.case == "sizes":
        clusters = {f"{size} at {bits:g} bits": Cluster((FAST,) * size, bits) for bits in (4.0, 0.4) for size in SIZES}
        show_simulated(runs, clusters, "equal machines", options)
    elif options.case == "random":
        show_random_clusters(runs, options.workload[0], options.simulated)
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

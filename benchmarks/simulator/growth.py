"""Scaling: how much longer a job takes at ten times its size.

Each job is timed at one, three and ten times its usual size: workers, clients, parameters or rows. The figure is the
time of the largest size over that of the smallest, each the median of a few runs; 10 is in proportion. A full run draws
all of them in `docs/images/growth.png`.

Reading: The time is real, also for simulations. Parentheses give the size before it grows. A factor of 10 is linear
scaling; a smaller one shows fixed costs. Clients of one round share the server's link, so each transfer that begins or
ends changes the rates of all others. ![Time per unit of work, at one, three and ten times the
size](../images/growth.png)
"""

from __future__ import annotations

import argparse
import json
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import polars as pl
import torch
from torch import nn

from benchmarks.federations.backward_passes import CASES, by_hand, prepared
from benchmarks.federations.federated_scale import COMMON, phones, simulated
from benchmarks.federations.federation import echoed
from benchmarks.processes import server
from benchmarks.robustness.draco import attacked
from benchmarks.simulator import simulator
from benchmarks.support import labs
from benchmarks.support.figures import figure, run
from benchmarks.support.paths import ROOT
from quorate.core.prng import Rand
from quorate.engines.own_loop.overlap import Overlap
from quorate.engines.processes.node import ProcessNode
from quorate.engines.processes.process_group import group
from quorate.exchange.codecs.int8 import Int8
from quorate.exchange.exchange import Exchange
from quorate.exchange.redundancy_codes.cyclic import Cyclic
from quorate.programs.federated import federated
from quorate.tasks import Data, Task
from quorate.tasks.digits import digits
from quorate.tasks.partitions.iid import iid
from quorate.tasks.vertical_table import vertical_table
from quorate.training.training import Training

FACTORS = (1, 3, 10)
MOST = 11.0  # times as long for ten times the work


def seconds(call: Callable[[], object]) -> float:
    began = time.perf_counter()
    call()
    return time.perf_counter() - began


def simulated_workers(factor: int) -> float:
    """Simulate workers that do nothing; each step of one counts."""
    return simulator.engine_alone(1_000 * factor, 6) * 1_000 * factor


def simulated_gradients(factor: int) -> float:
    """Simulate workers that train the digits MLP."""
    made = simulator.drawn(300 * factor)
    simulator.simulated(made, 1, exact=False)
    return seconds(partial(simulator.simulated, made, 4, exact=False))


def clients(factor: int) -> float:
    """Simulate a round of ever more clients."""
    size, small = 100 * factor, digits()
    drawn = torch.randint(len(small.train), (6 * size,), generator=Rand(0).fold("growth").generator())
    task = Task(small.model, small.loss, Data(small.train.x[drawn], small.train.y[drawn]), small.test, small.metrics)
    program = partial(federated, **COMMON, rounds=5, cohort=size)
    return float(simulated(program, Training(task, iid, size, Rand(0)), phones(size))["wall_seconds"])


def local_training(factor: int) -> float:
    """Train the 2NN on ever more clients."""
    made, works = prepared(CASES[2])
    return seconds(lambda: [by_hand(made, works[:4]) for _ in range(factor)])


def cyclic(factor: int) -> float:
    """Decode results of 45 workers, 3 of them Byzantine, with ever more parameters."""
    code = Cyclic(3)
    gradients, answers, _ = attacked(code, 45, 50_000 * factor, "reversed", 0)
    return seconds(lambda: code.decode(answers, gradients[0]))


def rows(factor: int) -> float:
    """Load a table of two parties."""
    count = 100_000 * factor
    drawn = np.random.default_rng(0)
    names = {party: [f"{party}{place}" for place in range(8)] for party in "ab"}
    columns = {name: drawn.normal(size=count).round(3) for each in names.values() for name in each}
    frame = pl.DataFrame({"id": np.arange(count), "label": drawn.integers(0, 2, count), **columns})
    with TemporaryDirectory() as folder:
        for party, own in names.items():
            frame[["id", *(["label"] if party == "a" else []), *own]].write_csv(Path(folder) / f"{party}.csv")
        return seconds(lambda: vertical_table(columns=names, label="label", key="id", data=Path(folder)).train.digest())


def round_of_megabytes(factor: int) -> float:
    """Exchange ever larger models with two real clients."""
    return statistics.median(echoed(2, 2, (1 << 18) * factor, 8)[0])


HERE_ALONE: Mapping[str, Callable[[int], float]] = {
    "simulated workers without a model (from 1,000)": simulated_workers,
    "simulated workers that train an MLP (from 300)": simulated_gradients,
    "simulated clients in a round (from 100)": clients,
    "simulated clients that train an MLP (from 4)": local_training,
    "parameters that the redundancy code `cyclic` decodes (from 50,000)": cyclic,
    "rows loaded for vertical learning (from 100,000)": rows,
    "model size in a real federated round (from 1 MB)": round_of_megabytes,
}


def step(node: ProcessNode, factor: int, exchange: Exchange) -> float:
    """Return the seconds of a training step of ever more parameters, with a batch in proportion to nothing."""
    model = nn.Sequential(nn.Linear(800, 1000 * factor), nn.ReLU(), nn.Linear(1000 * factor, 10))
    overlap, x = Overlap(model, node, exchange), torch.randn(32, 800)
    optimizer, taken = torch.optim.SGD(model.parameters(), 0.01), list[float]()
    for _ in range(12):
        began = time.perf_counter()
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
        taken.append(time.perf_counter() - began)
    overlap.close()
    return statistics.median(taken[2:])


def trip(node: ProcessNode, factor: int) -> float:
    """Return the seconds of a push and a pull of ever more parameters."""
    server.NUMBERS = 1_000_000 * factor
    return statistics.median(server.by_quorate(node, 12)[2:] or [0.0])


TOGETHER: Mapping[str, Callable[[ProcessNode, int], float]] = {
    "model size in a step of two processes (from 3 MB)": partial(step, exchange=Exchange()),
    "model size in a step of two processes with `int8` (from 3 MB)": partial(step, exchange=Exchange(Int8())),
    "model size in a round trip to a parameter server (from 4 MB)": trip,
}


def worker(repeats: int) -> None:
    """Time the jobs of two processes; rank 0 prints a JSON line."""
    torch.set_num_threads(1)
    with group(timeout=120) as node:
        found = {
            name: [[job(node, each) for each in FACTORS] for _ in range(repeats)] for name, job in TOGETHER.items()
        }
        if node.rank == 0:
            print(json.dumps(found), flush=True)


def draw(found: Mapping[str, Sequence[float]], path: Path) -> None:
    """Draw the time of a unit of work by size, relative to the smallest."""
    import matplotlib as mpl

    mpl.use("Agg")
    from matplotlib import pyplot

    figure_, axes = pyplot.subplots(figsize=(9.5, 4.2), layout="constrained")
    for name, taken in found.items():
        relative = [each / taken[0] / factor for each, factor in zip(taken, FACTORS, strict=True)]
        axes.plot(FACTORS, relative, marker="o", label=name.replace("`", ""))
    axes.axhline(1, color="grey", linewidth=0.8)
    axes.set(xscale="log", xticks=FACTORS, ylim=(0, None), xlabel="times the size", ylabel="time per unit of work")
    axes.set_xticklabels([str(each) for each in FACTORS])
    axes.minorticks_off()
    figure_.legend(loc="outside right upper", fontsize="small", frameon=False)
    figure_.savefig(path, dpi=110)


def main() -> None:
    """Time all jobs, each after a first time that does not count, and draw them."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="each job once, and no picture")
    parser.add_argument("--worker", nargs=1, type=int, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        worker(*options.worker)
        return
    torch.set_num_threads(1)
    repeats = 1 if options.quick else 3
    (together,) = labs.run(__file__, [repeats], size=2)
    runs = dict[str, list[list[float]]]()
    for name, job in HERE_ALONE.items():
        job(1)
        runs[name] = [[job(each) for each in FACTORS] for _ in range(repeats)]
    found = {
        name: [statistics.median(each) for each in zip(*taken, strict=True)]
        for name, taken in {**together, **runs}.items()
    }
    for name, taken in found.items():
        place = {"table": "quantity that grows tenfold", "row": name, "column": "factor by which the time grows"}
        figure(f"ten times the {name}", taken[-1] / taken[0], MOST, at_least=False, seconds=taken, **place)
    if not options.quick:
        draw(found, ROOT / "docs" / "images" / "growth.png")


if __name__ == "__main__":
    run(main)

"""Step time of four strategies on a real network, and simulated from `quorate measure`.

On each shaped network, `quorate measure` describes four ranks. Then each strategy trains the same model for real and in
a simulation with that file. One seed gives one loss on both, so that only the seconds of a step are compared. Figures:
the share of pairs of strategies that have the same order, of those that differ by more than a tenth on the network, and
the error of the predicted seconds per step.

Needs a tool that lays out network namespaces (`--netlab COMMAND`, run as root). The full run takes about 10 minutes,
`--quick` (one network, two strategies) about 2.

Reading: four processes train an MLP of 38,410 parameters. Rows give the bandwidth and latency of the links, and the
strategy: uncompressed synchronous SGD, the codecs `int8` and `top_k` (1 %), or local SGD that averages every 8 steps.
In the unequal network, two workers have only 20 and 5 Mbit/s. The simulation uses the cluster file that `quorate
measure` wrote on that network.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import tomli_w

from benchmarks.support import network
from benchmarks.support.figures import figure, run, skip

RANKS, LAB = 4, "qadvice"
DIFFERENT = 1.1  # times the seconds of another strategy, from which their order counts
NETWORKS: dict[str, tuple[dict[str, str], dict[int, str]]] = {
    "10 Mbit/s, 10 ms, equal": ({"--rate": "10mbit", "--delay": "10ms"}, {}),
    "100 Mbit/s, 2 ms, unequal": ({"--rate": "100mbit", "--delay": "2ms"}, {1: "20mbit", 3: "5mbit"}),
}
"""What is asked of all ranks, and the rates of some."""
TOP_K = [{"name": "error_feedback"}, {"name": "top_k", "ratio": 0.01}]
STRATEGIES: dict[str, dict[str, Any]] = {
    "synchronous": {},
    "int8": {"codec": [{"name": "int8"}]},
    "top_k": {"codec": TOP_K},
    "local_sgd": {"program": {"name": "local_sgd"}, "period": {"name": "every", "tau": 8}},
}


def recipe(strategy: str, steps: int) -> str:
    """Return a recipe of a model with 38,410 parameters."""
    changes = STRATEGIES[strategy]
    whole = {
        "seed": 7,
        "workers": RANKS,
        "task": {"name": "digits", "hidden": 512},
        "optimizer": {"name": "sgd", "lr": 0.1},
        "record": {"metrics": 8, "evaluate": steps, "checkpoint": steps},
        **changes,
        "program": {"name": "synchronous_sgd", "steps": steps, "batch": 32} | changes.get("program", {}),
    }
    return tomli_w.dumps(whole)


def quorate(words: Sequence[object], prefix: Sequence[str] = ()) -> None:
    """Run the command, as each rank if a prefix says so; what it printed is shown if it fails."""
    command = [*prefix, sys.executable, "-m", "quorate", *map(str, words)]
    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    done = subprocess.run(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    if done.returncode:
        sys.exit(f"error: {' '.join(command)} failed\n{done.stdout[-3000:]}")


def seconds_per_step(run: Path) -> float:
    """Return the seconds of a step on a run's own clock, without the first steps, which open connections."""
    lines = [json.loads(line) for line in (run / "metrics.jsonl").read_text().splitlines()]
    first, last = lines[0], lines[-2]  # the last one is written after an evaluation
    return float((last["clock_seconds"] - first["clock_seconds"]) / (last["step"] - first["step"]))


def compare(
    name: str, strategies: Sequence[str], steps: int, netlab: str, folder: Path
) -> dict[str, tuple[float, float]]:
    """Return the real and the simulated seconds per step of each strategy on one network."""
    shape, slower = NETWORKS[name]
    own, cluster, found = ["--lab", LAB], folder / "cluster.toml", {}
    subprocess.run([netlab, "up", str(RANKS), *itertools.chain(*shape.items()), *own], check=True)
    try:
        for rank, rate in slower.items():
            subprocess.run([netlab, "set", str(rank), "--rate", rate, *own], check=True)
        ranks, path = [netlab, "each", "--raw", *own, "--"], folder / "recipe.toml"
        path.write_text(recipe("synchronous", steps))
        quorate(["measure", path, "--out", cluster], ranks)
        print(f"{name}\n{cluster.read_text()}", flush=True)
        for strategy in strategies:
            path.write_text(recipe(strategy, steps))
            real, simulated = folder / f"{strategy}-real", folder / f"{strategy}-simulated"
            quorate(["run", path, "--out", real], ranks)
            quorate(["run", path, "--simulate", RANKS, "--cluster", cluster, "--out", simulated])
            found[strategy] = seconds_per_step(real), seconds_per_step(simulated)
            taken, predicted = found[strategy]
            print(
                f"{name:26} {strategy:12} real {taken * 1e3:8.1f} ms  simulated {predicted * 1e3:8.1f} ms"
                f"  {predicted / taken - 1:+7.1%}",
                flush=True,
            )
    finally:
        subprocess.run([netlab, "down", "--kill", *own], check=False)
    return found


def same_order(found: Mapping[str, tuple[float, float]]) -> list[bool]:
    """Return for each pair of strategies with different real times whether the simulation has their order."""
    pairs = itertools.combinations(found.values(), 2)
    return [(a[0] < b[0]) == (a[1] < b[1]) for a, b in pairs if max(a[0], b[0]) > DIFFERENT * min(a[0], b[0])]


def main() -> None:
    """Compare all networks."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="one network, two strategies")
    parser.add_argument("--netlab", default=network.command(), help="command that lays out network namespaces")
    parser.add_argument("--steps", type=int, default=64)
    options = parser.parse_args()
    if not options.netlab:
        skip("a shaped network needs root, `ip` and `tc`")
    networks, strategies, steps = list(NETWORKS), list(STRATEGIES), options.steps
    if options.quick:
        networks, strategies, steps = networks[:1], ["synchronous", "local_sgd"], 32
    order, errors = list[bool](), list[float]()
    for name in networks:
        with tempfile.TemporaryDirectory(prefix="qadvice-") as folder:
            found = compare(name, strategies, steps, options.netlab, Path(folder))
        for strategy, (real, simulated) in found.items():
            place = {"table": "time per step", "row": f"{name}: `{strategy}`", "unit": "ms"}
            figure(f"{name}, {strategy}: real ms a step", real * 1e3, column="real", **place)
            figure(f"{name}, {strategy}: simulated ms a step", simulated * 1e3, column="simulated", **place)
        order += same_order(found)
        errors += [abs(simulated / real - 1) for real, simulated in found.values()]
    if order:
        figure("pairs of strategies in the same order", sum(order) / len(order), 1.0, pairs=len(order))
    figure("median absolute error of seconds per step", statistics.median(errors), 0.10, at_least=False)
    figure("largest absolute error of seconds per step", max(errors), 0.25, at_least=False, cases=len(errors))


if __name__ == "__main__":
    run(main)

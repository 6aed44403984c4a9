"""Hierarchical averaging between two sites with a slow link.

Two sites of three workers, 1 Gbit/s for each machine and 20 Mbit/s between the sites, shared by all three: network
namespaces and two bridges, with rates set by the kernel's `tbf`. Each worker is a process with one thread. The model is
an MLP of 307,210 parameters (digits), so that the link is the limit, and not the cores that six processes share. Three
ways, with the same codec: all average after every second step; all average after every 16th; the workers of a site
after every second, and all after every 16th.

- speed: seconds of a step, of whole periods, and the forecast for the same links and the measured time of a gradient.
- training: steps to a fixed loss of test samples, on the simulator, which gives the bits of real workers. Seconds to
  the loss are those steps times the seconds of one.

`--quick` takes one period without a codec, and trains for fewer steps. Needs root and iproute2.

Reading: Two sites of three workers each, with 1 Gbit/s within a site and 20 Mbit/s between them, train a digit
classifier, an MLP of 0.3 million parameters. Hierarchical averaging averages the models within each site every 2 steps,
and across sites every 16. `qsgd` quantises what is sent. The forecast is Quorate's prediction before the run. The time
to a test loss is the number of steps that a simulation needs for it, times the measured time per step.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from benchmarks.support.figures import figure, quartiles, run, skip
from benchmarks.support.paths import python_command
from quorate.engines.processes.process_group import group
from quorate.runs.forecast import forecast_step
from quorate.runs.open_run import build_program
from quorate.runs.recipe.recipe import Recipe, resolve
from quorate.runs.run import simulate

SITES = ((0, 1, 2), (3, 4, 5))
OFTEN, SELDOM = 2, 16
LOSS = 0.2
WAYS = {
    f"all workers average every {OFTEN} steps": {
        "program": {"name": "local_sgd"},
        "period": {"name": "every", "tau": OFTEN},
    },
    f"all workers average every {SELDOM} steps": {
        "program": {"name": "local_sgd"},
        "period": {"name": "every", "tau": SELDOM},
    },
    "hierarchical averaging": {
        "program": {"name": "hierarchical_local_sgd"},
        "site_period": {"name": "every", "tau": OFTEN},
        "period": {"name": "every", "tau": SELDOM},
        "sites": {"ranks": SITES},
    },
}
CODECS: dict[str, list[dict[str, Any]]] = {
    "uncompressed": [],
    "qsgd": [{"name": "error_feedback"}, {"name": "qsgd"}],
}


def recipe(way: str, codec: str, steps: int, seconds_per_sample: float = 0.0, **more: Any) -> Recipe:
    """Return the recipe of a way to average."""
    between = {"uplink": "20 Mbit/s", "downlink": "20 Mbit/s"}
    tables = WAYS[way] | {
        "workers": 6,
        "task": {"name": "digits", "hidden": 4096},
        "optimizer": {"name": "sgd", "lr": 0.05, "momentum": 0.9},
        "codec": CODECS[codec],
        "cluster": {
            "transport": "gloo",
            "seconds_per_sample": seconds_per_sample,
            "uplink": "1 Gbit/s",
            "downlink": "1 Gbit/s",
            "latency": "25 us",
            "site": [{"ranks": ranks, **between} for ranks in SITES],
        },
    }
    tables["program"] = {**tables["program"], "steps": steps, "batch": 16}
    return resolve(tables | more, "two sites", Path.cwd())


# The network


def do(*words: str) -> None:
    """Run a command of iproute2."""
    subprocess.run(words, check=True, capture_output=True)


@contextmanager
def network(name: str) -> Iterator[list[str]]:
    """Lay out the sites; yield the namespaces of the workers, whose addresses are 10.79.0.1 and so on."""
    switches, workers = [f"{name}-site{site}" for site in range(2)], [f"{name}-{rank}" for rank in range(6)]

    def shape(namespace: str, device: str, rate: str) -> None:
        queue = ["tbf", "rate", rate, "burst", "128kb", "latency", "100ms"]
        do("ip", "netns", "exec", namespace, "tc", "qdisc", "add", "dev", device, "root", *queue)
        do("ip", "-n", namespace, "link", "set", device, "up")

    try:
        for each in (*switches, *workers):
            do("ip", "netns", "add", each)
            do("ip", "-n", each, "link", "set", "lo", "up")
        for switch in switches:
            do("ip", "-n", switch, "link", "add", "bridge", "type", "bridge")
            do("ip", "-n", switch, "link", "set", "bridge", "up")
        ends = ("netns", switches[0]), ("netns", switches[1])
        do("ip", "link", "add", "between", *ends[0], "type", "veth", "peer", "name", "between", *ends[1])
        for switch in switches:
            do("ip", "-n", switch, "link", "set", "between", "master", "bridge")
            shape(switch, "between", "20mbit")
        for rank, worker in enumerate(workers):
            switch, port = switches[int(rank in SITES[1])], f"port{rank}"
            do("ip", "-n", switch, "link", "add", port, "type", "veth", "peer", "name", "eth0", "netns", worker)
            do("ip", "-n", switch, "link", "set", port, "master", "bridge")
            do("ip", "-n", worker, "address", "add", f"10.79.0.{rank + 1}/24", "dev", "eth0")
            shape(switch, port, "1gbit")
            shape(worker, "eth0", "1gbit")
        yield workers
    finally:
        for each in (*workers, *switches):
            subprocess.run(["ip", "netns", "del", each], capture_output=True, check=False)


# The workers


def worker(codec: str, periods: int, repeats: int) -> None:
    """Time all ways in turn as one of the ranks; rank 0 prints a JSON line for each."""
    torch.set_num_threads(1)
    with group(timeout=240) as node:

        def seconds(program: Any) -> float:
            dist.barrier()
            began = time.perf_counter()
            node.run(program(node))
            dist.barrier()
            return (time.perf_counter() - began) / (periods * SELDOM)

        steps = periods * SELDOM
        training = recipe("hierarchical averaging", codec, steps).training(6, None)
        programs = {way: build_program(recipe(way, codec, steps), 6, training) for way in WAYS}
        computing, taken = [seconds(_gradients(training, steps)) for _ in range(2)][1], dict[str, list[float]]()
        for turn in range(repeats + 1):
            for way, program in programs.items():
                found = seconds(program)
                if turn:  # connections are made in the first one
                    taken.setdefault(way, []).append(found)
        if node.rank == 0:
            print(json.dumps({"computing": computing, "ways": taken}), flush=True)


def _gradients(training: Any, steps: int) -> Any:
    """Return a program that only computes what a step of local SGD does, on all workers at once."""
    from quorate.training.optimizer import Optimizer

    update = Optimizer("sgd", {"lr": 0.05, "momentum": 0.9}).update(training.layout)

    async def program(node: Any) -> None:
        parameters, state = training.initial().clone(), {}
        for step in range(steps):
            _, gradient = await node.compute(training.gradient, parameters, training.batch(node.rank, step, 16))
            parameters, state = await node.compute(update, parameters, gradient, state, donate=True)

    return program


def timed(codec: str, periods: int, repeats: int) -> dict[str, Any]:
    """Start the workers, and return what the first one prints."""
    environment = os.environ | {"OMP_NUM_THREADS": "1", "WORLD_SIZE": "6", "LOCAL_WORLD_SIZE": "1", "LOCAL_RANK": "0"}
    environment |= {"MASTER_ADDR": "10.79.0.1", "MASTER_PORT": "29500", "GLOO_SOCKET_IFNAME": "eth0"}
    command = [*python_command(__file__), "--worker", codec, str(periods), str(repeats)]
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # the workers and the network go with this process
    with network(f"q2s{os.getpid()}") as namespaces, tempfile.TemporaryFile("w+") as printed:
        started = [
            subprocess.Popen(
                ["ip", "netns", "exec", namespace, *command],
                env=environment | {"RANK": str(rank)},
                stdout=printed,
                start_new_session=True,
            )
            for rank, namespace in enumerate(namespaces)
        ]
        try:
            statuses = [process.wait() for process in started]
            if any(statuses):
                raise RuntimeError("a worker has failed")
        finally:
            for process in started:
                with suppress(ProcessLookupError):
                    process.kill()
        printed.seek(0)
        found: dict[str, Any] = json.loads(next(line for line in printed if line.startswith("{")))
        return found


def steps_to_loss(way: str, codec: str, steps: int) -> int | None:
    """Return the steps after which the loss of test samples is low enough; None if it never is."""
    made = recipe(way, codec, steps, record={"evaluate": OFTEN, "checkpoint": 0})
    with tempfile.TemporaryDirectory() as folder:
        simulate(made, 6, Path(folder) / "run")
        lines = [json.loads(line) for line in (Path(folder) / "run" / "metrics.jsonl").read_text().splitlines()]
    return next((line["step"] for line in lines if line.get("test_loss", LOSS + 1) <= LOSS), None)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--periods", type=int, default=4, help="of 16 steps, each time")
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--steps", type=int, default=480, help="of the training")
    parser.add_argument("--worker", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        worker(options.worker[0], int(options.worker[1]), int(options.worker[2]))
        return
    if os.geteuid() != 0 or shutil.which("tc") is None:
        skip("two sites need root and iproute2")
    if options.quick:
        options.periods, options.repeats, options.steps = 1, 1, 64
    for codec in ["uncompressed"] if options.quick else CODECS:
        found = timed(codec, options.periods, options.repeats)
        seconds = {way: quartiles(taken) for way, taken in found["ways"].items()}
        for way, (low, middle, high) in seconds.items():
            made = recipe(way, codec, 30 * SELDOM, found["computing"] / 16)
            expected = forecast_step(made, 6, made.training(6, None)).seconds
            steps = steps_to_loss(way, codec, options.steps)
            place = {"row": f"{way}, {codec}", "table": "averaging, compression"}
            name = f"{way}, {codec}"
            figure(f"ms a step: {name}", 1e3 * middle, quartiles=[1e3 * low, 1e3 * high], column="ms per step", **place)
            figure(
                f"forecast over measured: {name}", expected / middle, column="forecast time / measured time", **place
            )
            figure(f"forecast off by: {name}", abs(expected / middle - 1), 0.1, at_least=False)
            whole, column = None if steps is None else steps * middle, f"seconds to a test loss of {LOSS}"
            figure(f"s to a loss of {LOSS}: {name}", whole, column=column, steps=steps, **place)
        staged = seconds["hierarchical averaging"][1]
        for way in list(WAYS)[:2]:
            figure(f"times as fast a step as {way}, {codec}", seconds[way][1] / staged, 2.0, unit="x")


if __name__ == "__main__":
    run(main)

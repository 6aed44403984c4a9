"""CPU time of a simulated round of federated averaging, compared with other simulators.

`quorate run`, a plain PyTorch loop and other simulators train the same clients: random examples of MNIST's shape, one
epoch in batches of 10, SGD. Each runs in turn, in a process of its own with one torch thread. The CPU time is that of
the whole process tree from the end of the first round on, the memory its proportional set size. At last, the parameters
after a round are compared with the loop's, in float32 and float64.

`--peers FOLDER` adds other simulators: scripts that take `--model --rounds --clients --examples --per-round` and print
a line of JSON (`pfl_sim.py`, `flower_sim.py`, `fedlab_sim.py`), each run by the interpreter that `--pfl`, `--flower` or
`--fedlab` names. `--quick` trains one model for 5 rounds, twice.

Reading: Each client trains one epoch in batches of 10, on random examples of MNIST's shape. The other simulators and a
plain loop train the same clients, and their CPU time per round is given as a multiple of Quorate's. The versions are
pfl-research 0.6.0, Flower 1.41 and FedLab 1.3.0.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch
from torch import nn

from benchmarks.support.figures import figure, quartiles, run
from benchmarks.support.paths import python_command
from quorate.core.prng import Rand
from quorate.engines.local_training.trainer import CohortTrainer
from quorate.federated.local import Local as Side
from quorate.federated.local import LocalSettings, LocalWork
from quorate.runs import run as runs
from quorate.runs.recipe import recipe as recipes
from quorate.tasks import Data, Task
from quorate.tasks.partitions.iid import iid
from quorate.training.optimizer import Optimizer
from quorate.training.training import Training

BATCH, LR = 10, 0.1
LABELS = {"bare": "plain PyTorch loop", "pfl": "pfl-research", "flower": "Flower", "fedlab": "FedLab"}
PEERS = {"pfl": "pfl_sim.py", "flower": "flower_sim.py", "fedlab": "fedlab_sim.py"}
RECIPE = """
workers = {clients}
[task]
name = "{task}"
model = "{model}"
samples = {samples}
[program]
name = "federated"
rounds = {rounds}
cohort = {cohort}
batch = 10
[algorithm]
name = "fed_avg"
[optimizer]
name = "sgd"
lr = 0.1
[simulator]
batching = "vectorised"
processes = {processes}
[record]
metrics = 1
evaluate = 0
checkpoint = 0
[comparison]
local_only = false
pooled = false
"""


@dataclass(frozen=True)
class Work:
    """What every contender does."""

    title: str
    model: str
    clients: int
    examples: int
    cohort: int
    rounds: int


WORKS = {
    "2nn": Work("2NN, 10 of 100 clients", "2nn", 100, 600, 10, 20),
    "cnn": Work("CNN, 10 of 100 clients", "cnn", 100, 600, 10, 2),
    "small": Work("2NN, 1,000 small clients", "2nn", 1000, 20, 1000, 5),
}
TARGETS = {
    ("2nn", "bare"): 2.5,
    ("2nn", "pfl"): 3.5,
    ("2nn", "flower"): 5.0,
    ("cnn", "bare"): 1.2,
    ("small", "bare"): 4.0,
}


def build(model: str) -> nn.Module:
    """Make McMahan et al.'s network for vectors of 784."""
    if model == "2nn":
        return nn.Sequential(nn.Linear(784, 200), nn.ReLU(), nn.Linear(200, 200), nn.ReLU(), nn.Linear(200, 10))
    convolutions = [nn.Conv2d(1, 32, 5, padding=2), nn.ReLU(), nn.MaxPool2d(2)]
    convolutions += [nn.Conv2d(32, 64, 5, padding=2), nn.ReLU(), nn.MaxPool2d(2)]
    dense = [nn.Flatten(), nn.Linear(3136, 512), nn.ReLU(), nn.Linear(512, 10)]
    return nn.Sequential(nn.Unflatten(1, (1, 28, 28)), *convolutions, *dense)


def drawn(samples: int, dtype: torch.dtype = torch.float32) -> Data:
    """Draw random examples."""
    generator = torch.Generator().manual_seed(1000)
    x = torch.randn(samples, 784, generator=generator).to(dtype)
    return Data(x, torch.randint(0, 10, (samples,), generator=generator))


def task(*, model: str, samples: int) -> Task:
    """Learn random labels; named in the recipe."""
    data = drawn(samples)
    test = Data(data.x[:10].clone(), data.y[:10].clone())  # views would keep all samples in memory
    return Task(lambda: build(model), nn.functional.cross_entropy, data, test)


class Meter:
    """CPU seconds, wall seconds and memory of this process at the end of each round."""

    def __init__(self) -> None:
        self._started = time.time() - _age()
        self._times: list[float] = []
        self._cpu: list[float] = []
        self._peak, self._over = 0.0, threading.Event()
        self._watch = threading.Thread(target=self._sample, daemon=True)
        self._watch.start()

    def _sample(self) -> None:
        while not self._over.wait(0.5):
            self._peak = max(self._peak, _all_megabytes())

    def mark(self) -> None:
        """Note that a round is over."""
        self._times.append(time.time())
        self._cpu.append(time.process_time() + sum(map(_cpu_seconds, _children())))

    def say(self) -> None:
        """Print one line of JSON, in the form of the peers."""
        self._over.set()
        self._watch.join()
        rounds = len(self._times) - 1
        shortest = min(b - a for a, b in zip(self._times, self._times[1:], strict=False))
        line = {
            "cpu_s_per_round": (self._cpu[-1] - self._cpu[0]) / rounds,
            "rounds_per_s": rounds / (self._times[-1] - self._times[0]),
            "startup_s": self._times[0] - self._started - shortest,
            "peak_rss_mb": max(self._peak, _all_megabytes()),
        }
        print(json.dumps(line), flush=True)


def _age() -> float:
    """Return for how many seconds this process has been running."""
    ticks = int(Path("/proc/self/stat").read_text().rsplit(")", 1)[1].split()[19])
    return float(Path("/proc/uptime").read_text().split()[0]) - ticks / os.sysconf("SC_CLK_TCK")


def _children() -> list[str]:
    return Path(f"/proc/self/task/{os.getpid()}/children").read_text().split()


def _cpu_seconds(process: str) -> float:
    try:
        fields = Path(f"/proc/{process}/stat").read_text().rsplit(")", 1)[1].split()
    except (FileNotFoundError, ProcessLookupError):
        return 0.0
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def _all_megabytes() -> float:
    return sum(map(_megabytes, ["self", *_children()]))


def _megabytes(process: str) -> float:
    try:
        lines = Path(f"/proc/{process}/smaps_rollup").read_text().splitlines()
    except (FileNotFoundError, ProcessLookupError):
        return 0.0
    return sum(int(line.split()[1]) for line in lines if line.startswith("Pss:")) / 1024


def descend(model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> None:
    """Do one client's epoch in plain PyTorch."""
    optimizer, loss = torch.optim.SGD(model.parameters(), lr=LR), nn.CrossEntropyLoss()
    for some, labels in zip(x.split(BATCH), y.split(BATCH), strict=True):
        optimizer.zero_grad()
        loss(model(some), labels).backward()
        optimizer.step()


def bare(work: Work) -> None:
    """Run the loop with no framework at all."""
    meter, data = Meter(), drawn(work.clients * work.examples)
    model = build(work.model)
    parameters = list(model.parameters())
    current = [each.detach().clone() for each in parameters]
    choice = torch.Generator().manual_seed(7)
    for _ in range(work.rounds):
        total = [torch.zeros_like(each) for each in current]
        for client in torch.randperm(work.clients, generator=choice)[: work.cohort].tolist():
            place = slice(client * work.examples, (client + 1) * work.examples)
            with torch.no_grad():
                for each, value in zip(parameters, current, strict=True):
                    each.copy_(value)
            descend(model, data.x[place], data.y[place])
            with torch.no_grad():
                for some, each in zip(total, parameters, strict=True):
                    some += each
        current = [each / work.cohort for each in total]
        meter.mark()
    meter.say()


def ours(work: Work, processes: int = 1) -> None:
    """Run the recipe as `quorate run` does."""
    meter = Meter()
    with tempfile.TemporaryDirectory() as folder:
        text = RECIPE.format(
            clients=work.clients,
            task=f"{Path(__file__).resolve()}:task",
            model=work.model,
            samples=work.clients * work.examples,
            rounds=work.rounds,
            cohort=work.cohort,
            processes=processes,
        )
        recipe = recipes.parse(text, "federated_speed", Path(folder))
        runs.simulate(recipe, work.clients, Path(folder) / "run", progress=lambda round, measures: meter.mark())
    meter.say()


def measured(command: list[str]) -> dict[str, Any] | str:
    """Run a contender, and return its line; or why there is none."""
    done = subprocess.run(command, capture_output=True, text=True, env=os.environ | {"OMP_NUM_THREADS": "1"})
    lines = [line for line in done.stdout.splitlines() if line.startswith("{")]
    if done.returncode or not lines:
        return (done.stderr.strip().splitlines() or ["it printed nothing"])[-1]
    result: dict[str, Any] = json.loads(lines[-1])
    return result


def commands(name: str, work: Work, options: argparse.Namespace) -> Iterator[tuple[str, list[str]]]:
    """Yield the contenders and how they are run; say which are missing."""
    own = [*python_command(__file__), "--work", name, "--rounds", str(work.rounds), "--contender"]
    yield from (("ours", [*own, "ours", "--processes", str(options.processes)]), ("bare", [*own, "bare"]))
    given = {"model": work.model, "rounds": work.rounds, "clients": work.clients, "examples": work.examples}
    arguments = [f"--{key}={value}" for key, value in given.items()] + [f"--per-round={work.cohort}"]
    for peer, script in PEERS.items():
        python = getattr(options, peer)
        if options.peers is None or python is None or not (options.peers / script).exists():
            print(f"left out: {peer} (give --peers FOLDER with {script}, and --{peer} INTERPRETER)", flush=True)
        else:
            yield peer, [str(python), str(options.peers / script), *arguments]


def compare(name: str, work: Work, options: argparse.Namespace) -> None:
    """Run all contenders in turn; their figures are medians."""
    results: dict[str, list[dict[str, Any]]] = {}
    contenders = dict(commands(name, work, options))
    for _ in range(options.repeats):
        for peer, command in list(contenders.items()):
            result = measured(command)
            if isinstance(result, str):
                print(f"left out: {peer} ({result})", flush=True)
                del contenders[peer]
            else:
                results.setdefault(peer, []).append(result)
    if "ours" not in results:
        raise SystemExit(f"error: there is no figure of Quorate for {name}, for the reason above")
    middle = {key: statistics.median(each[key] for each in results["ours"]) for key in results["ours"][0]}
    place = {"table": "simulator", "column": work.title}
    milliseconds = 1e3 * middle["cpu_s_per_round"]
    rate = middle["rounds_per_s"]
    figure(
        f"{name}: CPU time of a round",
        milliseconds,
        unit="ms",
        row="Quorate, CPU time of a round",
        rounds_per_s=rate,
        **place,
    )
    for peer, rows in results.items():
        if peer == "ours":
            continue
        pairs = zip(rows, results["ours"], strict=False)
        low, ratio, high = quartiles([a["cpu_s_per_round"] / b["cpu_s_per_round"] for a, b in pairs])
        figure(
            f"{name}: CPU time of {LABELS[peer]} over Quorate's",
            ratio,
            TARGETS.get((name, peer)),
            unit="x",
            row=f"{LABELS[peer]}, as a multiple of Quorate's",
            quartiles=[low, high],
            **{key: statistics.median(each[key] for each in rows) for key in ("startup_s", "peak_rss_mb")},
            **place,
        )
    begun = middle["startup_s"]
    figure(f"{name}: start-up", begun, 4.0, at_least=False, unit="s", row="Quorate, start-up", **place)
    peak = middle["peak_rss_mb"]
    figure(f"{name}: peak memory", peak, 700.0, at_least=False, unit="MB", row="Quorate, peak memory", **place)


def distance(model: str, clients: int, examples: int, dtype: torch.dtype) -> float:
    """Return how far a round's mean of parameters is from the bare loop's, relative to the loop."""
    data = drawn(clients * examples, dtype)
    made = Training(
        Task(lambda: build(model).to(dtype), nn.functional.cross_entropy, data, data), iid, clients, Rand(0)
    )
    start, settings = made.initial(), LocalSettings(Optimizer("sgd", {"lr": LR}), 1, BATCH)

    def planned(client: int) -> LocalWork:
        return Side(client, 0, clients, made.shards[client], settings, made.layout, start, made.rand).work(start)

    works = [planned(client) for client in range(clients)]
    total = torch.zeros_like(start)
    for trained in CohortTrainer(made.gradient)(works):
        if isinstance(trained, Exception):
            raise trained
        total += trained.parameters
    loop, network = torch.zeros_like(start), build(model).to(dtype)
    for work in works:
        with torch.no_grad():
            for each, value in zip(network.parameters(), made.layout.views(start).values(), strict=True):
                each.copy_(value)
        order = torch.cat(list(work.orders))
        descend(network, data.x[order], data.y[order])
        loop += torch.cat([each.detach().flatten() for each in network.parameters()])
    return float((total - loop).norm() / loop.norm())


def main() -> None:
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("--work", choices=WORKS, action="append", help="all, if not given")
    options.add_argument("--contender", choices=["ours", "bare"], help=argparse.SUPPRESS)
    options.add_argument("--rounds", type=int, help="of each process")
    options.add_argument("--repeats", type=int, default=5)
    options.add_argument("--processes", type=int, default=1, help="that Quorate may use; give it enough rounds")
    options.add_argument("--quick", action="store_true")
    options.add_argument("--peers", type=Path, help="folder of the peers' scripts")
    for peer in PEERS:
        options.add_argument(f"--{peer}", type=Path, help="interpreter that has it")
    given = options.parse_args()
    torch.set_num_threads(1)
    if given.quick:
        given.work, given.rounds, given.repeats = given.work or ["2nn"], given.rounds or 5, 2
    for name in given.work or WORKS:
        work = replace(WORKS[name], rounds=given.rounds) if given.rounds else WORKS[name]
        if given.contender:
            ours(work, given.processes) if given.contender == "ours" else bare(work)
            return
        compare(name, work, given)
    for model, clients, examples in (("2nn", 10, 600), ("2nn", 100, 20), ("cnn", 2, 100)):
        for dtype, bound in ((torch.float32, 1e-5), (torch.float64, 1e-10)):
            title = f"{model}, {clients} x {examples}, {str(dtype).removeprefix('torch.')}: distance from the loop"
            figure(title, distance(model, clients, examples, dtype), bound, at_least=False)


if __name__ == "__main__":
    run(main)

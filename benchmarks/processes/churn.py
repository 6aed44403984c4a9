"""Pause in training when a worker fails or joins.

Four real workers train a digits model, elastically, while every few seconds one is killed with SIGKILL, cut off from
the network without a FIN (with `--netlab COMMAND`, root; halted with SIGSTOP without), or another one joins with a
batch size of its own. A stall is the time between two steps of a worker that stays. The model also counts, in
parameters of its own, how often each sample was used; the count is compared with what the order of the samples and the
memberships say. The loss is compared with undisturbed runs on as many samples, and the stall with torchrun's restarts
of the same recipe under kills, which `--quick` leaves out.

Reading: Four real workers train while, every few seconds, one fails or a new one joins. The pause is the time between
two steps of a worker that stays. A silent worker counts as failed after 0.8 s, which explains most of the pause.

torchrun pauses longer, because it restarts all workers. It also repeats the steps since the last checkpoint.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file

from benchmarks.processes.restarts import restarts
from benchmarks.support.figures import figure, quartiles, run
from benchmarks.support.paths import ROOT, python_command

WORKERS = 4
RATE = 0.05  # learning rate
TASK = Path(__file__).with_name("counting.py")
RECIPE = """
seed = {seed}
[task]
name = "numbered.py:numbered"
[program]
name = "numbered.py:told"
steps = {steps}
batch = 16
[optimizer]
name = "sgd"
lr = {rate}
[record]
metrics = 5
evaluate = 0
checkpoint = 25
"""


class Churn:
    """An elastic run, and what is done to it.

    Args:
        netlab: the command that lays out network namespaces; None for loopback.
        losses: how workers are lost: "kill", "cut".
    """

    def __init__(
        self, folder: Path, steps: int, netlab: str | None, chance: random.Random, losses: Sequence[str]
    ) -> None:
        self.folder, self.out, self.netlab, self.chance, self.losses = folder, folder / "run", netlab, chance, losses
        (folder / "hashes").mkdir()
        self.environment = os.environ | {"SECONDS_PER_LOSS": "0.03", "HASHES": str(folder / "hashes")}
        # The coordinator is a module of `benchmarks`, and runs in another working directory.
        self.environment["PYTHONPATH"] = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(ROOT)]))
        self.places = 12  # network namespaces: one each for the workers, the last for the coordinator
        if netlab:
            subprocess.run([netlab, "up", str(self.places), "--lab", "churn"], check=True, capture_output=True)
        recipe = folder / "churn.toml"
        recipe.write_text(RECIPE.format(seed=1, steps=steps, rate=RATE))
        host = f"10.77.0.{self.places}" if netlab else "127.0.0.1"
        words = [*python_command(__file__), "--coordinate", str(recipe), str(self.out), host, netlab or ""]
        self.run = subprocess.Popen(
            [*self.prefix(self.places - 1), *words], env=self.environment, stdout=subprocess.DEVNULL, cwd=folder
        )
        self.joined: list[tuple[int, subprocess.Popen[bytes]]] = []
        self.absent: list[tuple[float, int, int]] = []
        self.events: list[str] = []
        self.killed: set[str] = set()

    def prefix(self, place: int) -> list[str]:
        return [self.netlab, "run", str(place), "--lab", "churn", "--"] if self.netlab else []

    def lines(self) -> list[dict[str, Any]]:
        path = self.out / "events.jsonl"
        return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []

    def workers(self) -> dict[int, int]:
        """Return the process ids of the living workers, by place."""
        return first_workers(self.out) | {
            place: process.pid for place, process in self.joined if process.poll() is None
        }

    def disturb(self) -> None:
        """Do one thing to the run."""
        members = next(len(line["members"]) for line in reversed(self.lines()) if "epoch" in line)
        workers, away = self.workers(), {place for _, place, _ in self.absent}
        there = [place for place in workers if place not in away]
        can_lose = members >= WORKERS and len(there) >= WORKERS and not away
        what = self.chance.choice(self.losses) if can_lose else "join"
        if what == "join":
            if len(workers) > WORKERS:
                return
            address = json.loads((self.out / "run.json").read_text())["address"]
            words = [sys.executable, "-m", "quorate", "join", address, "--batch", str(self.chance.choice([8, 16, 24]))]
            place = next(place for place in range(WORKERS, self.places - 1) if place not in workers)
            quiet = subprocess.DEVNULL
            command = [*self.prefix(place), *words]
            process = subprocess.Popen(command, env=self.environment, stdout=quiet, stderr=quiet, cwd=self.folder)
            self.joined.append((place, process))
        else:
            place = self.chance.choice(there)
            if what == "kill":
                os.kill(workers[place], signal.SIGKILL)
                self.killed.add(str(workers[place]))
            else:
                self.absent.append((time.monotonic() + 4.0, place, workers[place]))
                self.link(place, workers[place], up=False)
        self.events.append(what)

    def link(self, place: int, process: int, *, up: bool) -> None:
        if self.netlab:
            words = [self.netlab, "set", str(place), "--link", "up" if up else "down", "--lab", "churn"]
            subprocess.run(words, check=True, capture_output=True)
        else:
            os.kill(process, signal.SIGCONT if up else signal.SIGSTOP)

    def go(self) -> dict[str, Any]:
        """Disturb the run until it ends; return its result."""
        while self.run.poll() is None and not self.lines():
            time.sleep(0.1)
        due = time.monotonic() + 3.0
        while self.run.poll() is None:
            time.sleep(0.05)
            now = time.monotonic()
            for each in [each for each in self.absent if each[0] < now]:
                self.absent.remove(each)
                self.link(each[1], each[2], up=True)
            if now > due:
                due = now + self.chance.uniform(2.0, 5.0)
                self.disturb()
        for _, process in self.joined:
            try:
                process.wait(20)
            except subprocess.TimeoutExpired:
                process.kill()
        if self.netlab:
            subprocess.run([self.netlab, "down", "--lab", "churn"], check=False, capture_output=True)
        return dict(json.loads((self.out / "run.json").read_text()))


def first_workers(out: Path) -> dict[int, int]:
    """Return the process ids of those workers that a run's coordinator has started, by number, while they live."""
    address = json.loads((out / "run.json").read_text()).get("address", "none").encode()
    found = {}
    for place in Path("/proc").glob("[0-9]*"):
        try:
            words = (place / "cmdline").read_bytes().split(b"\0")
            state = (place / "stat").read_text().rpartition(")")[2].split()[0]
        except OSError:
            continue
        if address in words and b"member" in words and state != "Z":
            found[int(words[words.index(b"--number") + 1])] = int(place.name)
    return found


def miscounted(out: Path, result: dict[str, Any]) -> float:
    """Return by how much the counts differ from what the memberships say, at most, in uses of a sample.

    A run that is resumed from a checkpoint has done later steps in vain: they don't count.
    """
    from quorate.core.prng import Rand
    from quorate.training.elastic_sampler import ElasticSampler

    used = -load_file(out / "parameters.safetensors")["used"].double() / RATE
    cursor = ElasticSampler(len(used), Rand(1).fold("cursor"))
    epochs = [line for line in map(json.loads, (out / "events.jsonl").read_text().splitlines()) if "epoch" in line]
    expected, least = torch.zeros_like(used), 1.0
    for number, each in enumerate(epochs):
        end = min([after["step"] for after in epochs[number + 1 :]], default=result["steps"])
        sizes = [size or 16 for size in each["batches"]]
        cursor.divide(each["step"], each["position"], sizes)
        least = min(least, 1 / sum(sizes))
        for step in range(each["step"], end):
            for rank in range(len(sizes)):
                samples = cursor.slice(rank, step)
                expected.index_add_(0, samples, torch.full((len(samples),), 1 / sum(sizes), dtype=expected.dtype))
    if cursor.position(result["steps"]) != result["samples"]:
        return float("inf")
    return float((used - expected).abs().max()) / least


def undisturbed(folder: Path, result: dict[str, Any], seeds: int) -> list[float]:
    """Return the test losses of simulated runs of as many steps on as many samples, up to rounding."""
    losses, batch = [], round(result["samples"] / result["steps"] / WORKERS)
    for seed in range(1, seeds + 1):
        recipe = folder / f"undisturbed-{seed}.toml"
        text = RECIPE.format(seed=seed, steps=result["steps"], rate=RATE)
        recipe.write_text(text.replace("batch = 16", f"batch = {batch}"))
        words = [sys.executable, "-m", "quorate", "run", str(recipe), "--simulate", str(WORKERS), "--json"]
        done = subprocess.run([*words, "--out", str(folder / f"u{seed}")], capture_output=True, text=True, cwd=folder)
        if done.returncode:
            raise SystemExit(done.stderr)
        losses.append(json.loads(done.stdout.splitlines()[-1])["loss"])
    return losses


def coordinate(recipe: str, out: str, host: str, netlab: str) -> None:
    """Start an elastic run whose workers have a network namespace each."""
    from quorate.runs import run as runs
    from quorate.runs.elastic_coordinator import Options
    from quorate.runs.recipe.recipe import load

    def place(number: int) -> list[str]:
        return [netlab, "run", str(number), "--lab", "churn", "--"] if netlab else []

    def told(text: str) -> None:
        print(text, file=sys.stderr, flush=True)

    runs.elastic(load(Path(recipe)), WORKERS, Path(out), None, Options(host=host, prefix=place, log=told))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="a quarter of a minute of churn, nothing under torchrun")
    parser.add_argument("--netlab", help="netlab or a command with its `run` and `set --link`, to cut links")
    parser.add_argument("--losses", nargs="+", choices=["kill", "cut"], default=["kill", "cut"])
    parser.add_argument("--runs", type=int, default=1, help="elastic runs, each disturbed in another way")
    parser.add_argument("--coordinate", nargs=4, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.coordinate:
        coordinate(*options.coordinate)
        return
    steps, lost, stalls, equal, wrong, samples, ratios = 400 if options.quick else 2400, 0, [], [], [], [], []
    events: list[str] = []
    for number in range(options.runs):
        folder = Path(tempfile.mkdtemp(prefix="churn-"))
        shutil.copy(TASK, folder / "numbered.py")
        churn = Churn(folder, steps, options.netlab, random.Random(number), options.losses)
        facts = churn.go()
        events += churn.events
        result = facts["result"]
        if facts["status"] != "finished":
            lost += 1
            print(f"lost: {facts['error']}", file=sys.stderr)
            continue
        survivors = [path for path in (folder / "hashes").iterdir() if path.name not in churn.killed]
        hashes = {path.read_text() for path in survivors}
        stalls += result["stalls"]
        equal.append(hashes == {result["parameters_sha256"]})
        wrong.append(miscounted(folder / "run", result))
        samples.append(result["samples"])
        told = undisturbed(folder, result, 1 if options.quick else 5)
        ratios.append([result["loss"] / each for each in told])
        shutil.rmtree(folder)
    what = {each: events.count(each) for each in ("kill", "cut", "join")}
    place = {"table": "four workers", "column": "pause, seconds"}
    figure("elastic runs lost", lost, 0, at_least=False, runs=options.runs, disturbed=what)
    if stalls:
        low, middle, high = quartiles(stalls)
        row = "elastic run, median"
        figure("median stall, seconds", middle, 1.2, at_least=False, quartiles=[low, high], row=row, **place)
        name, row = "longest stall, seconds", f"elastic run, longest of {len(stalls)}"
        figure(name, max(stalls), 2.0, at_least=False, stalls=len(stalls), row=row, **place)
        figure("runs whose survivors end with equal bits", statistics.mean(equal), 1.0)
        figure("largest error in the count of a sample, uses", max(wrong), 0.01, at_least=False, samples=samples)
        every = [ratio for each in ratios for ratio in each]
        figure("test loss after churn over undisturbed", statistics.mean(every), low=min(every), high=max(every))
    if not options.quick:
        restarted(5, place)


def restarted(kills: int, place: dict[str, str]) -> None:
    """Record how long torchrun's restarts take."""
    folder = Path(tempfile.mkdtemp(prefix="churn-"))
    shutil.copy(TASK, folder / "numbered.py")
    recipe = folder / "torchrun.toml"
    recipe.write_text(RECIPE.format(seed=1, steps=300 * (kills + 1), rate=RATE))
    seconds, ended = restarts(recipe, WORKERS, kills, random.Random(0))
    shutil.rmtree(folder)
    if seconds:
        low, middle, high = quartiles(seconds)
        more = {"quartiles": [low, high], "stalls": seconds, "ended": ended}
        figure("torchrun: median stall, seconds", middle, row="torchrun's restart, median", **place, **more)


if __name__ == "__main__":
    run(main)

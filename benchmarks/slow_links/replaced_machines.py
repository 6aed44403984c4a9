"""A run whose machines are all replaced, against the same run without failures.

QUORATE_DATA names the folder of the data.

Reading: Three real workers train with `"auto"`, `split_work` and Adam, on loopback and with padded steps. They all join
with the same secret. The [workloads](workloads.md#ordinary-scripts) are `characters` with a batch of 96, and `vae` with
four passes.

During the run, each worker is replaced after SIGKILL, and again after SIGTERM. Then the server is replaced by one that
has only the identity folder, as it was after `invite`. At last, all workers are killed and replaced at once.

The ratios divide the mean of three such runs by that of three undisturbed ones. The range of the seeds was not stored.
The model is [as good](../benchmarks.md#as-good) if the ratio of the losses does not exceed the limit, which here comes
from the undisturbed runs. "Samples" counts all that were trained on, including the lost work. The last column is the
longest time that a worker took to leave after SIGTERM.
"""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import socket
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from multiprocessing.process import BaseProcess
from pathlib import Path
from statistics import mean
from typing import NamedTuple

import torch
from safetensors.torch import load_file
from torch.utils.data import DataLoader

import quorate
from benchmarks.support.figures import data_folder, figure, run, skip
from benchmarks.support.forked_machines import FORK
from benchmarks.support.ordinary_workloads import FILES, Characters, Vae, Workload
from benchmarks.support.speed_ups import format_with_range
from quorate import cli
from quorate.network.identity import provisioning

WORKERS = 3
STEP_SECONDS = 0.03


class OnePass(Characters):
    """One pass in 2,000 steps, so that repeated samples are missing elsewhere."""

    batch = 96


class FourPasses(Vae):
    """1,752 steps at a constant rate."""

    epochs = 4


WORKLOADS = {"characters": OnePass, "vae": FourPasses}


class Outcome(NamedTuple):
    """What a run has reached; `leaving` is the longest time from SIGTERM to a worker's end."""

    loss: float
    samples: int
    distinct: int
    leaving: float


def train(work: Workload, seed: int, share: float) -> None:
    """Train as a worker, and note each sample, and the part of the run that is done."""
    loader = DataLoader(range(int(share * work.rows)), work.batch, shuffle=True)
    steps = work.epochs * len(loader)
    schedule = work.make_schedule(work.optimizer, steps)
    settings = {"federation": "fleet.json", "workers": WORKERS, "steps": steps, "seed": seed}

    def record(loop: quorate.Loop, rows: torch.Tensor, _gradient: torch.Tensor) -> None:
        if not loop.is_over:
            with Path(f"{os.getpid()}.rows").open("a") as file:
                file.write(" ".join(map(str, rows.tolist())) + "\n")
            Path(f"{100 * loop.steps // steps}.percent").touch()
        time.sleep(STEP_SECONDS)

    with quorate.distributed(work.model, work.optimizer, "auto", **settings) as loop:
        for _ in range(work.epochs):
            for rows in quorate.split_work(loader):
                work.optimizer.zero_grad()
                loss = work.loss(rows)
                loss.register_hook(partial(record, loop, rows))  # which a repeated iteration does not call
                loss.backward()
                work.optimizer.step()
                schedule.step()


def call(line: str) -> None:
    sys.argv = ["quorate", *line.split()]
    cli.main()


class Fleet:
    """A server and its workers, as forks in one folder."""

    def __init__(self, script: Callable[[], None], stack: ExitStack) -> None:
        self._script = script
        self._stack = stack
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        with socket.create_server(("127.0.0.1", 0)) as first, socket.create_server(("127.0.0.1", 0)) as second:
            ports = {"port": first.getsockname()[1], "control_port": second.getsockname()[1]}
        provisioning.init(self.folder / "image", hosts=["127.0.0.1"], **ports)
        self._fork(partial(call, "federation invite image fleet --members 16 --out fleet.json")).join()
        self._serve()
        self._workers = [self._fork(script) for _ in range(WORKERS)]

    def _fork(self, function: Callable[[], None]) -> BaseProcess:
        def begin() -> None:
            os.chdir(self.folder)
            for stream in (1, 2):
                os.dup2(os.open("log", os.O_WRONLY | os.O_CREAT | os.O_APPEND), stream)
            function()

        process = FORK.Process(target=begin)
        process.start()
        self._stack.callback(process.join)
        self._stack.callback(process.kill)
        return process

    def _serve(self) -> None:
        shutil.copytree(self.folder / "image", self.folder / "net")
        self._server = self._fork(partial(call, "federation serve --identity net --out run"))

    def replace_server(self) -> None:
        self._server.kill()
        self._server.join()
        for name in ("net", "run"):
            shutil.rmtree(self.folder / name)
        self._serve()

    def replace_workers(self, numbers: list[int], how: signal.Signals) -> float:
        """Return the seconds until they have ended."""
        began = time.monotonic()
        for number in numbers:
            os.kill(self._workers[number].pid, how)
        for number in numbers:
            self._workers[number].join()
        seconds = time.monotonic() - began
        for number in numbers:
            self._workers[number] = self._fork(self._script)
        return seconds

    def wait_for(self, pattern: str) -> None:
        """Wait until a file exists."""
        while not any(self.folder.glob(pattern)):
            if any(each.exitcode for each in (self._server, *self._workers)):
                raise RuntimeError((self.folder / "log").read_text()[-3000:])
            time.sleep(0.05)


def measure(name: str, seed: int, is_disturbed: bool, share: float = 1.0) -> Outcome:
    torch.manual_seed(seed)
    work = WORKLOADS[name]()
    leaving = [0.0]
    with ExitStack() as stack:
        fleet = Fleet(partial(train, work, seed, share), stack)
        if is_disturbed:
            for turn, how in enumerate([signal.SIGKILL] * WORKERS + [signal.SIGTERM] * WORKERS):
                fleet.wait_for(f"{turn + 1}?.percent")
                leaving.append(fleet.replace_workers([turn % WORKERS], how))
            fleet.wait_for("7?.percent")
            fleet.replace_server()
            fleet.wait_for("8[2-9].percent")
            fleet.replace_workers(list(range(WORKERS)), signal.SIGKILL)
        fleet.wait_for("run/parameters.safetensors")
        work.model.load_state_dict(load_file(fleet.folder / "run" / "parameters.safetensors"))
        rows = [row for path in fleet.folder.glob("*.rows") for row in path.read_text().split()]
    with torch.no_grad():
        outcome = Outcome(float(work.metric()), len(rows), len(set(rows)), max(leaving))
    print(name, seed, is_disturbed, outcome, file=sys.stderr, flush=True)
    return outcome


def compare(name: str, seeds: range) -> None:
    pairs = [(measure(name, seed, False), measure(name, seed, True)) for seed in seeds]
    calm, disturbed = (Outcome(*map(mean, zip(*each, strict=True))) for each in zip(*pairs, strict=True))
    limit = max(each.loss for each, _ in pairs)
    if disturbed.loss > limit:
        limit = max(limit, mean(measure(name, seed, False, 0.9).loss for seed in seeds))

    def record(
        column: str, values: list[float], target: float | None = None, at_least: bool = False, style: str = ".3f"
    ) -> None:
        place = {"table": "with replacements, over without", "row": name, "column": column}
        text = format_with_range(values, style)
        figure(f"{name}: {column}", mean(values), target, at_least=at_least, text=text, **place)

    record("held-out loss", [each.loss / calm.loss for _, each in pairs], limit / calm.loss)
    record("limit of the loss", [limit / calm.loss])
    record("samples", [each.samples / calm.samples for _, each in pairs], 1.1)
    record("distinct samples", [each.distinct / calm.distinct for _, each in pairs], 0.95, at_least=True)
    record("seconds after SIGTERM", [max(each.leaving for _, each in pairs)], 20, style=".1f")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="one seed of one workload")
    options = parser.parse_args()
    data = data_folder()
    if data is None or not all((data / each).exists() for each in FILES):
        skip(f"needs {' and '.join(FILES)} in the folder that QUORATE_DATA names")
    torch.set_num_threads(1)
    for name in list(WORKLOADS)[: 1 if options.quick else None]:
        compare(name, range(1 if options.quick else 3))


if __name__ == "__main__":
    run(main)

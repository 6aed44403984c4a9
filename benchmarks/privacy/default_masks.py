"""What masks cost the README's two federations, in time and in bytes.

Reading: A cell is the value with masks divided by that without, so 1 means that masks cost nothing. It
is the median of alternating pairs of runs. A server and its parties are real processes on one machine, and talk over
loopback. The bytes are all that cross it, with the headers of TLS and TCP.

**The script** has three parties with `samples=`, and runs without `privacy`, which can't do without masks. Its time and
bytes count from the first step to the last. It trains a linear model of the breast cancer table, or an MLP with 100,000
parameters on the same rows. **The recipe** has four clients, and counts from their start to the server's end.
"""

from __future__ import annotations

import argparse
import json
import os
import socket
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from multiprocessing.process import BaseProcess
from pathlib import Path
from statistics import median
from typing import NamedTuple

import polars as pl
import psutil
import torch
from sklearn.datasets import load_breast_cancer
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import quorate
from benchmarks.support.figures import figure, run
from benchmarks.support.forked_machines import FORK
from quorate import cli
from quorate.network.identity import provisioning

_PARTIES = 3
_CLIENTS = 4
_HIDDEN = 3000
_TIMEOUT = 200.0
_TARGET = 1.2
_RECIPE = """workers = 4
task = {{name = "table", file = "table.csv", target = "kind"}}
program = {{name = "federated", rounds = {rounds}, epochs = 2}}
optimizer = {{name = "adam"}}
privacy = {{secure_aggregation = {has_masks}}}
"""


class Cost(NamedTuple):
    seconds: float
    sent: float


def read_counters() -> Cost:
    return Cost(time.monotonic(), psutil.net_io_counters(pernic=True)["lo"].bytes_sent)


def count_since(before: Cost) -> Cost:
    return Cost(*(now - then for now, then in zip(read_counters(), before, strict=True)))


def find_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return int(probe.getsockname()[1])


def call(line: str) -> None:
    sys.argv = ["quorate", *line.split()]
    sys.exit(cli.main())


class Federation:
    """A server and its members, as forks in a temporary folder; closing `stack` ends them."""

    def __init__(self, members: int, stack: ExitStack) -> None:
        self._stack = stack
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        port = find_port()
        self._address = f"127.0.0.1:{port}"
        provisioning.init(self.folder / "net", hosts=[self._address], port=port, control_port=find_port())
        for number in range(members):
            provisioning.invite(self.folder / "net", f"w{number}", self.folder / f"w{number}.json")
        self._log = self.folder / "all.log"
        self._log.touch()
        self._started: list[BaseProcess] = []

    def fork(self, work: Callable[[], object]) -> BaseProcess:
        def work_in_folder() -> None:
            os.chdir(self.folder)
            log = os.open(self._log, os.O_WRONLY | os.O_APPEND)
            os.dup2(log, 1)
            os.dup2(log, 2)
            work()

        sys.stdout.flush()
        process = FORK.Process(target=work_in_folder)
        process.start()
        self._started.append(process)
        self._stack.callback(process.join)
        self._stack.callback(process.kill)
        return process

    def serve(self, options: str = "") -> BaseProcess:
        server = self.fork(
            partial(call, f"federation serve {options} --identity net --address {self._address} --out run")
        )
        self._wait_until(lambda: "listens" in self._log.read_text())
        return server

    def wait_for(self, processes: Sequence[BaseProcess]) -> None:
        self._wait_until(lambda: all(each.exitcode == 0 for each in processes))

    def _wait_until(self, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + _TIMEOUT
        while not condition():
            if any(each.exitcode for each in self._started) or time.monotonic() > deadline:
                raise RuntimeError(self._log.read_text()[-3000:])
            time.sleep(0.02)


def train_party(party: int, hidden: int, epochs: int, has_masks: bool) -> None:
    """Train on a third of the table, sorted by the tumours' size; the first party writes the cost."""
    x, y = map(torch.tensor, load_breast_cancer(return_X_y=True))
    rows = x[:, 0].argsort().chunk(_PARTIES)[party]
    x = ((x - x.mean(0)) / x.std(0)).float()
    torch.manual_seed(0)
    model: nn.Module = nn.Linear(x.shape[1], 2)
    if hidden:
        model = nn.Sequential(nn.Linear(x.shape[1], hidden), nn.ReLU(), nn.Linear(hidden, 2))
    optimizer = torch.optim.Adam(model.parameters(), 0.003)
    loader = DataLoader(TensorDataset(x[rows], y[rows]), 32, shuffle=True)
    first = None
    with quorate.distributed(
        model,
        optimizer,
        "auto",
        federation=f"w{party}.json",
        workers=_PARTIES,
        samples=len(rows),
        secure_aggregation=has_masks,
    ):
        for _ in range(epochs):
            for inputs, targets in quorate.split_work(loader):
                optimizer.zero_grad()
                nn.functional.cross_entropy(model(inputs), targets).backward()
                optimizer.step()
                first = first or read_counters()
        if party == 0 and first is not None:
            Path("cost.json").write_text(json.dumps(count_since(first)))


def run_script(hidden: int, epochs: int, has_masks: bool) -> Cost:
    with ExitStack() as stack:
        federation = Federation(_PARTIES, stack)
        federation.serve()
        parties = [federation.fork(partial(train_party, each, hidden, epochs, has_masks)) for each in range(_PARTIES)]
        federation.wait_for(parties)
        return Cost(*json.loads((federation.folder / "cost.json").read_text()))


def write_table() -> None:
    data = load_breast_cancer()
    pl.DataFrame(data.data).with_columns(kind=data.target).write_csv("table.csv")


def run_recipe(rounds: int, has_masks: bool) -> Cost:
    with ExitStack() as stack:
        federation = Federation(_CLIENTS, stack)
        federation.wait_for([federation.fork(write_table)])  # the threads of polars would not survive a fork
        (federation.folder / "private.toml").write_text(_RECIPE.format(rounds=rounds, has_masks=json.dumps(has_masks)))
        server = federation.serve("private.toml --data .")
        before = read_counters()
        for each in range(_CLIENTS):
            federation.fork(
                partial(call, f"federation join w{each}.json private.toml --data . --part {each}/{_CLIENTS}")
            )
        federation.wait_for([server])
        return count_since(before)


def compare(row: str, measure: Callable[[bool], Cost], pairs: int) -> None:
    """Record the ratios of some pairs of runs, whose order alternates."""
    costs: dict[bool, list[Cost]] = {False: [], True: []}
    for pair in range(pairs):
        for has_masks in (False, True) if pair % 2 else (True, False):
            costs[has_masks].append(measure(has_masks))
    for number, column in enumerate(("time", "bytes")):
        masked, plain = ([each[number] for each in costs[has_masks]] for has_masks in (True, False))
        ratio = median(one / other for one, other in zip(masked, plain, strict=True))
        place = {"table": "with masks, over without", "row": row, "column": column}
        figure(f"{row}: {column}", ratio, _TARGET, at_least=False, masked=masked, plain=plain, **place)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="one pair of runs, with one epoch or two rounds")
    options = parser.parse_args()
    torch.set_num_threads(1)
    torch.optim.Adam([torch.zeros(1)])  # an optimizer imports much of PyTorch, which the forks then share
    pairs, epochs, rounds = (1, 1, 2) if options.quick else (2, 3, 20)
    compare("script, linear model", partial(run_script, 0, epochs), pairs)
    if not options.quick:
        compare("script, MLP", partial(run_script, _HIDDEN, epochs), pairs)
    compare("recipe", partial(run_recipe, rounds), pairs)


if __name__ == "__main__":
    run(main)

"""Federated averaging: rounds to a target accuracy, algorithms on skewed data, and the gain over training alone.

`table`: MNIST, 100 clients of 600 images, 10 a round, batches of 10, E local epochs. Counted are the rounds until a
test accuracy of 97 % (2NN) or 99 % (CNN), with IID images or two shards of one digit each. Beside them stand those of
McMahan et al., AISTATS 2017, tables 1 and 2, for the best of their learning rates.

`skewed`: labels by Dirichlet(0.1), the 2NN. Each method takes the settings that were best with seed 0, and is then run
with other seeds. The accuracy is the mean over the last fifth of the rounds, because single rounds vary.

`recipes`: those of `recipes/federated/`. On data like each client's own, they test the federation's model, models that
clients train alone, and one that is trained on pooled data with the same settings and as many gradients.

Two processes of one thread train at once, cheap settings first; `--minutes` ends each part in time. `--models 2nn cnn`
adds the CNN, which takes fifty times as long. `--quick` has one setting of each part.

Reading: All runs are simulated. The first table counts the rounds until a test accuracy on MNIST, with 10 of 100
clients in each round. E is the number of local epochs.

The other tables compare the federated model with one that each client trains alone, and with one that is trained on the
pooled data. Each client tests them on data like its own.

The pooled model has the federation's settings, and was not tuned. For MovieLens, it also lacks the private vector that
the federated model has for each user. Where it loses, that therefore does not show that federating beats pooling.
"""

from __future__ import annotations

import argparse
import json
import statistics
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor, as_completed
from dataclasses import asdict, dataclass, field
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import torch

from benchmarks.support.figures import data_folder, figure, machine, run, skip
from benchmarks.support.paths import ROOT
from quorate.core.errors import QuorateError
from quorate.core.prng import Rand
from quorate.engines import NullRecorder
from quorate.engines.federated_simulator.simulator import FederationSimulator
from quorate.engines.local_training.trainer import CohortTrainer
from quorate.exchange.exchange import Exchange
from quorate.federated.algorithms import Algorithm
from quorate.federated.algorithms.fed_avg import FedAvg
from quorate.federated.algorithms.fed_prox import FedProx
from quorate.federated.algorithms.scaffold import Scaffold
from quorate.federated.client import make_client
from quorate.programs.federated import federated
from quorate.tasks.mnist import mnist
from quorate.tasks.partitions.dirichlet import dirichlet
from quorate.tasks.partitions.iid import iid
from quorate.tasks.partitions.shards import shards
from quorate.training.optimizer import Optimizer
from quorate.training.outer_optimizers import OuterOptimizer
from quorate.training.outer_optimizers.adam import Adam
from quorate.training.outer_optimizers.sgd import Sgd
from quorate.training.training import Training

CLIENTS, COHORT, BATCH = 100, 10, 10
PARTITIONS = {"iid": iid, "shards": shards, "dirichlet": partial(dirichlet, alpha=0.1)}
TARGETS = {"2nn": 0.97, "cnn": 0.99}
MOST = {"2nn": 1_500, "cnn": 600}
"""Rounds after which a run ends without the target."""
SOURCE: dict[tuple[str, str, int], int] = {
    ("2nn", "iid", 1): 87,
    ("2nn", "shards", 1): 664,
    ("cnn", "iid", 1): 34,
    ("cnn", "shards", 1): 350,
    ("cnn", "iid", 5): 20,
    ("cnn", "shards", 5): 229,
}
"""Rounds to the target in the source, by model, partition and epochs; it has none for the 2NN with 5 epochs."""
SERVERS: dict[str, OuterOptimizer] = {"1": Sgd(), **{f"adam {lr:g}": Adam(lr) for lr in (0.003, 0.01, 0.03)}}
ALGORITHMS: dict[str, Algorithm] = {
    "fed_avg": FedAvg(),
    **{f"fed_prox {mu:g}": FedProx(mu) for mu in (0.01, 0.1, 1.0)},
    "scaffold": Scaffold(weighted=True),
}
METHODS: dict[str, list[tuple[str, str]]] = {
    "FedAvg": [("fed_avg", "1")],
    "FedProx": [(name, "1") for name in ALGORITHMS if name.startswith("fed_prox")],
    "SCAFFOLD": [("scaffold", "1")],
    "FedAdam": [("fed_avg", name) for name in SERVERS if name.startswith("adam")],
}


LABELS = {"2nn": "2NN", "cnn": "CNN", "iid": "IID", "shards": "two digits each"}
RECIPES = {
    "mnist_2nn": "MNIST, 2NN",
    "mnist_2nn_shards": "MNIST, 2NN, two digits each",
    "mnist_cnn": "MNIST, CNN",
    "adult": "Adult, 15 occupations",
    "shakespeare": "Shakespeare, 24 speakers",
    "movielens": "MovieLens, 610 users",
}


class Enough(Exception):
    """The target is reached, or the time is up."""


@dataclass
class Curve(NullRecorder):
    """Measures the model after every round, until it is good enough."""

    training: Training
    target: float
    until: float
    accuracies: list[float] = field(default_factory=list)

    def commit(self, rank, step, now, loss, shared, own, metrics=None) -> None:  # type: ignore[no-untyped-def]
        """See `Recorder`."""
        self.accuracies.append(self.training.evaluate(shared["parameters"])["accuracy"])
        if self.accuracies[-1] >= self.target or time.time() > self.until:
            raise Enough


@dataclass(frozen=True)
class Run:
    """One federation, to be simulated in a process of its own."""

    model: str
    partition: str
    epochs: int
    lr: float
    rounds: int
    target: float
    algorithm: str = "fed_avg"
    server: str = "1"
    seed: int = 0

    def __call__(self, data: Path, until: float) -> dict[str, Any]:
        """Train; return the test accuracy after each round.

        Args:
            data: the data folder.
            until: seconds since 1970 after which to break off.
        """
        torch.set_num_threads(1)
        began, task = time.process_time(), mnist(data=data, model=self.model)  # type: ignore[arg-type]
        training = Training(task, PARTITIONS[self.partition], CLIENTS, Rand(self.seed))
        program = partial(
            federated,
            algorithm=ALGORITHMS[self.algorithm],
            optimizer=Optimizer("sgd", {"lr": self.lr}),
            outer_optimizer=SERVERS[self.server],
            rounds=self.rounds,
            cohort=COHORT,
            epochs=self.epochs,
            batch=BATCH,
        )
        exchange, curve, why = Exchange(), Curve(training, self.target, until), None
        simulator = FederationSimulator(
            make_client(program, training, exchange, CLIENTS),
            training.shards,
            rand=training.rand,
            recorder=curve,
            train=CohortTrainer(training.gradient),
        )
        try:
            simulator.run(lambda server: program(server, training, exchange))
        except Enough:
            pass
        except QuorateError as error:
            why = " ".join(str(error).split())[:160]
        found = curve.accuracies
        whole = bool(found) and (found[-1] >= self.target or len(found) == self.rounds)
        return {"accuracies": found, "whole": whole, "failed": why, "cpu_seconds": time.process_time() - began}


def do(planned: list[Run], data: Path, until: float, raw: Path | None) -> dict[Run, dict[str, Any]]:
    """Do runs, two at a time; those that have not begun when the time is up are left out."""
    done = {}
    with ProcessPoolExecutor(2, mp_context=get_context("spawn")) as pool:
        futures = {pool.submit(one, data, until): one for one in planned}
        for future in as_completed(futures):
            one = futures[future]
            if future.cancelled():
                continue
            done[one] = found = future.result()
            last = f"{found['accuracies'][-1]:.4f}" if found["accuracies"] else "none"
            print(f"{one}: {len(found['accuracies'])} rounds, accuracy {last}", file=sys.stderr, flush=True)
            if raw:
                with raw.open("a") as file:
                    file.write(json.dumps(asdict(one) | found | {"machine": machine()}) + "\n")
            if time.time() > until:
                for each in futures:
                    each.cancel()
    return done


def table(options: argparse.Namespace, until: float) -> None:
    """Measure rounds to the target."""
    cases = [(m, p, e) for m in options.models for e in options.epochs for p in options.partitions]
    planned = [Run(m, p, e, lr, options.rounds or MOST[m], TARGETS[m]) for m, p, e in cases for lr in options.lr]
    done = do(planned, options.data, until, options.json)
    for model, partition, epochs in cases:
        row = f"{LABELS[model]}, {LABELS[partition]}, E = {epochs}"
        place, reached = {"table": "rounds to 97 % (2NN) or 99 % (CNN)", "row": row}, list[int]()
        for one in planned:
            if (one.model, one.partition, one.epochs) != (model, partition, epochs):
                continue
            found = done.get(one)
            rounds = None if found is None or not _reached(one, found) else len(found["accuracies"])
            reached += [] if rounds is None else [rounds]
            name, column = f"{row}, learning rate {one.lr:g}: rounds", f"learning rate {one.lr:g}"
            figure(name, rounds, text=_rounds(one, found), column=column, **place)
        source = SOURCE.get((model, partition, epochs))
        if source is not None:
            figure(
                f"{row}: rounds in the source", source, text=str(source), column="published by McMahan et al.", **place
            )
        if reached:
            figure(f"{row}: fewest rounds", min(reached), source, at_least=False)


def _reached(one: Run, found: dict[str, Any]) -> bool:
    return bool(found["accuracies"]) and found["accuracies"][-1] >= one.target


def _rounds(one: Run, found: dict[str, Any] | None) -> str:
    """Return the rounds that a run took to its target, or why there is no number."""
    if found is None:
        return "not run"
    if found["failed"]:
        return "failed"
    count = len(found["accuracies"])
    return str(count) if _reached(one, found) else f"more than {count}"


def skewed(options: argparse.Namespace, until: float) -> None:
    """Measure the accuracy of methods on skewed labels."""
    rounds, epochs = options.rounds or 100, options.skewed_epochs
    base = partial(Run, "2nn", "dirichlet", epochs, rounds=rounds, target=2.0)
    tried = {
        name: [base(lr=lr, algorithm=algorithm, server=server) for algorithm, server in settings for lr in options.lr]
        for name, settings in METHODS.items()
        if not options.quick or name in ("FedAvg", "SCAFFOLD")
    }
    done = do([one for runs in tried.values() for one in runs], options.data, until, options.json)
    best = {name: max(runs, key=lambda one: _late(done.get(one))) for name, runs in tried.items()}
    seeds = range(1, options.seeds + 1)
    again = {name: [_with_seed(one, seed) for seed in seeds] for name, one in best.items()}
    done |= do([one for group in zip(*again.values(), strict=True) for one in group], options.data, until, options.json)
    for name, runs in again.items():
        setting = {"algorithm": best[name].algorithm, "server": best[name].server, "learning_rate": best[name].lr}
        for one in runs:
            if one in done and done[one]["whole"]:
                place = {
                    "table": "test accuracy, labels partitioned by Dirichlet(0.1)",
                    "row": name,
                    "column": f"seed {one.seed}",
                }
                accuracy = 100 * _late(done[one])
                figure(f"skewed: {name}, seed {one.seed}, accuracy", accuracy, unit="%", **place, **setting)


def recipes(options: argparse.Namespace, until: float) -> None:
    """Compare federations with clients alone and with pooled data."""
    for name, label in ({"fed_avg": "digits"} if options.quick else RECIPES).items():
        with tempfile.TemporaryDirectory() as folder:
            command = [sys.executable, "-m", "quorate", "run", str(ROOT / f"recipes/federated/{name}.toml")]
            command += ["--json", "--data", str(options.data), "--out", folder + "/run"]
            try:
                done = subprocess.run(command, capture_output=True, text=True, timeout=max(1.0, until - time.time()))
            except subprocess.TimeoutExpired:
                print(f"left out: {name}, and what follows (--minutes)", flush=True)
                return
        if done.returncode:
            print(f"left out: {name} ({' '.join(done.stderr.split())[-300:]})", flush=True)
            continue
        found = json.loads(done.stdout.splitlines()[-1])["comparison"]
        for way, column in (("federated", "federated"), ("alone", "alone"), ("pooled", "pooled data")):
            if way in found:
                place = {"table": f"{found['measure']}, mean of the clients", "row": label, "column": column}
                title = f"{name}, {column}: {found['measure']}"
                figure(title, found[way]["mean"], clients=found[way]["clients"], **place)


def _with_seed(run: Run, seed: int) -> Run:
    return Run(**asdict(run) | {"seed": seed})


def _late(told: dict[str, Any] | None) -> float:
    """Return the mean accuracy over the last fifth of the rounds; -1 if it is not known."""
    if told is None or not told["whole"]:
        return -1.0
    found = told["accuracies"]
    return statistics.mean(found[-max(1, len(found) // 5) :])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true")
    parts = {"table": table, "skewed": skewed, "recipes": recipes}
    parser.add_argument("--parts", nargs="+", default=list(parts), choices=list(parts))
    parser.add_argument("--models", nargs="+", default=["2nn"], choices=["2nn", "cnn"], help="of the table")
    parser.add_argument("--epochs", nargs="+", type=int, default=[1, 5], help="E, of the table")
    parser.add_argument("--partitions", nargs="+", default=["iid", "shards"], choices=["iid", "shards"])
    parser.add_argument("--lr", nargs="+", type=float, default=[0.05, 0.1, 0.2], help="clients' learning rates")
    parser.add_argument("--skewed-epochs", type=int, default=1, help="E, of the skewed part")
    parser.add_argument("--seeds", type=int, default=3, help="of the skewed part, besides the one to choose by")
    parser.add_argument(
        "--rounds", type=int, help="at most; default: 1,500 (2NN), 600 (CNN), and 100 of the skewed part"
    )
    parser.add_argument("--minutes", type=float, default=20.0, help="for each part")
    parser.add_argument("--data", type=Path, default=data_folder(), help="folder of data sets")
    parser.add_argument("--json", type=Path, help="file that the raw numbers are appended to")
    options = parser.parse_args()
    if options.data is None:
        skip("MNIST is needed: --data FOLDER")
    for part in options.parts:
        if options.quick:
            options.epochs, options.partitions, options.seeds = [1], ["iid"], 1
            options.lr, options.rounds = ([0.2], None) if part == "table" else ([0.1], 15)
        parts[part](options, time.time() + 60 * options.minutes)


if __name__ == "__main__":
    run(main)

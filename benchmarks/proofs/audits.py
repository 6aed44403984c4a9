"""How soon spot checks by recomputation detect malicious clients.

20 clients with 300 digits of MNIST each train the 2NN, 10 of them a round. Four are malicious, each in another way:
`fewer_steps`, `replay`, `gaussian` of a plausible length, and `label_flip`. The server recomputes M = 2 of the 10
replies of a round on average (`--audits`), so that each is audited with probability M / 10.

Detection is measured in runs that compare bits, and end when all four are excluded. Accuracies are those after 50
rounds, with a tolerance of 0.01, beside runs without malicious clients and without audits. `--quick` has fewer seeds
and rounds.

Reading: In a federation on MNIST, four of 20 clients send forged updates, and ten clients reply in each round. The
server recomputes a random 20 % of the replies, and excludes a client whose reply is wrong. The first table counts a
malicious client's replies until it is caught; "expected" follows from the audit probability. These forgeries cost
little accuracy, as each is averaged with honest replies. Audits exclude malicious clients, but do not undo their
earlier replies.
"""

from __future__ import annotations

import argparse
import math
import statistics
import tempfile
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from benchmarks.support.figures import data_folder, figure, run, skip
from quorate.attacks import Adversary, AdversaryView, Attack
from quorate.attacks.fewer_steps import FewerSteps
from quorate.attacks.gaussian import Gaussian
from quorate.attacks.label_flip import LabelFlip
from quorate.attacks.replay import Replay
from quorate.core.prng import Rand
from quorate.core.trees import Tree
from quorate.engines import NullRecorder
from quorate.engines.federated_simulator.simulator import FederationSimulator
from quorate.engines.local_training.trainer import CohortTrainer
from quorate.exchange.exchange import Exchange
from quorate.federated.algorithms import Algorithm, Work
from quorate.federated.algorithms.fed_avg import FedAvg
from quorate.federated.client import make_client
from quorate.federated.local import Local
from quorate.federated.round_log import RoundLog, excluded_clients, read_rounds
from quorate.programs.federated import federated
from quorate.tasks import Data, Task
from quorate.tasks.mnist import mnist
from quorate.tasks.partitions.iid import iid
from quorate.training.optimizer import Optimizer
from quorate.training.training import Training

CLIENTS, COHORT, SAMPLES = 20, 10, 300
MALICIOUS: dict[int, Attack] = {16: FewerSteps(0.1), 17: Replay(), 18: Gaussian(1.0, relative=True), 19: LabelFlip()}
HONEST_FIRST = {17}
"""Whose first reply is an honest one."""


@dataclass(frozen=True)
class Each(Attack):
    """Hands every colluder an attack of its own."""

    def forge(self, seen: AdversaryView) -> Tensor | None:
        """See `Attack`."""
        return MALICIOUS[seen.at.rank].forge(seen)

    def client(self, algorithm: Algorithm, memory: Tree, given: Mapping[str, Tensor], local: Local) -> Work:
        """See `Attack`."""
        return MALICIOUS[local.client].client(algorithm, memory, given, local)


class AllFound(Exception):
    """Ends a run."""


class Watches(NullRecorder):
    """Counts audits, and ends a run when all malicious clients are excluded, if it is for that only."""

    def __init__(self, folder: Path, ends: bool) -> None:
        self.folder, self.ends, self.audited = folder, ends, 0.0

    def commit(self, *what: Any) -> None:
        """See `Recorder`."""
        self.audited += (what[6] or {}).get("audited", 0.0)
        if self.ends and len(excluded_clients(self.folder)) == len(MALICIOUS):
            raise AllFound


@dataclass(frozen=True)
class Run:
    """The rounds in which each client replied and was excluded, the audits, and the accuracy of the model."""

    replies: dict[int, list[int]]
    out: dict[int, int]
    audited: float
    accuracy: float


def simulated(task: Task, seed: int, *, rounds: int, audits: float, attacked: bool, batch: int, exact: bool) -> Run:
    """Simulate a federation; exact: clients one by one, compared bit by bit, until all malicious ones are excluded."""
    training = Training(task, iid, CLIENTS, Rand(seed))
    adversary = Adversary(Each(), training.rand, len(MALICIOUS), tuple(MALICIOUS), knowledge="own", trainers=CLIENTS)
    if attacked:
        for client, attack in MALICIOUS.items():
            shard = training.shards[client]
            own = Data(training.train.x[shard], training.train.y[shard])
            training.replace_shard(client, attack.poisoned(own, 10, training.rand.fold("poison", client)))
    exchange = Exchange(adversary=adversary if attacked else None)
    program = partial(
        federated,
        algorithm=FedAvg(),
        optimizer=Optimizer("sgd", {"lr": 0.1}),
        rounds=rounds,
        cohort=COHORT,
        batch=batch,
        audits=audits,
        tolerance=0.0 if exact else 0.01,
    )
    with tempfile.TemporaryDirectory() as folder:
        watches, where = Watches(Path(folder), exact), Path(folder)
        simulator = FederationSimulator(
            make_client(program, training, exchange, CLIENTS),
            training.shards,
            rand=training.rand,
            recorder=watches,
            rounds=RoundLog(where),
            train=CohortTrainer(training.gradient, exact),
        )
        accuracy = math.nan
        try:
            parameters = simulator.run(lambda server: program(server, training, exchange))
            accuracy = training.evaluate(parameters)["accuracy"]
        except AllFound:
            pass
        replies = defaultdict[int, list[int]](list)
        for line in read_rounds(where):
            for client in [*line["accepted"], *(each["client"] for each in line["refused"])]:
                replies[client].append(line["round"])
        return Run(
            dict(replies),
            {each["client"]: each["round"] for each in excluded_clients(where)},
            watches.audited,
            accuracy,
        )


def detection(task: Task, seeds: int, audits: float) -> int:
    """Measure how soon malicious clients are detected; return how many honest ones were excluded."""
    waits = defaultdict[str, list[int]](list)
    rounds, honest = list[int](), 0
    for seed in range(seeds):
        found = simulated(task, seed, rounds=1000, audits=audits, attacked=True, batch=100, exact=True)
        honest += len(found.out.keys() - MALICIOUS.keys())
        for client, attack in MALICIOUS.items():
            forged = found.replies[client][client in HONEST_FIRST :]
            waits[type(attack).__name__].append(len(forged))
            rounds.append(found.out[client] - forged[0] + 1)
    q, together = audits / COHORT, [wait for each in waits.values() for wait in each]
    n, deviation = len(together), math.sqrt(1 - q) / q
    for name, each in waits.items():
        error = deviation / math.sqrt(len(each))
        figure(f"replies until detected, {name}", statistics.mean(each), expected=1 / q, standard_error=error)
    mean = statistics.mean(together)
    error = deviation / math.sqrt(n)
    pair("replies until detection, mean", mean, 1 / q, standard_error=error)
    off = abs(mean - 1 / q) / error
    figure("replies until detection: standard errors from the formula", off, 3.0, at_least=False, clients=n)
    for most in (1, 3, 5, 10, 20):
        share, expected = sum(wait <= most for wait in together) / n, 1 - (1 - q) ** most
        pair(f"detected within {most} {'reply' if most == 1 else 'replies'}", 100 * share, 100 * expected, unit="%")
    pair("rounds until detection, mean", statistics.mean(rounds), CLIENTS / audits, most=max(rounds))
    return honest


def pair(name: str, value: float, expected: float, *, unit: str = "", **more: Any) -> None:
    """Record a measurement and its expectation."""
    place = {"table": "audits", "row": name, "unit": unit}
    figure(name, value, column="measured", **place, **more)
    figure(f"{name}, expected", expected, column="expected", **place)


def accuracy(task: Task, seeds: int, audits: float, rounds: int) -> int:
    """Measure the accuracy with and without malicious clients and audits; return how many honest ones were excluded."""
    ways = {
        "no malicious clients": (False, 0.0),
        "malicious clients, no audits": (True, 0.0),
        "malicious clients, audits": (True, audits),
    }
    ends, honest, shares = defaultdict[str, list[float]](list), 0, list[float]()
    for seed in range(seeds):
        for name, (attacked, audited) in ways.items():
            found = simulated(task, seed, rounds=rounds, audits=audited, attacked=attacked, batch=10, exact=False)
            honest += len(found.out.keys() - MALICIOUS.keys())
            ends[name].append(found.accuracy)
            if audited:
                shares.append(found.audited / sum(map(len, found.replies.values())))
    pair("gradients computed by audits / by clients", statistics.mean(shares), audits / COHORT)
    for name, values in ends.items():
        place = {"table": f"{rounds} rounds", "row": name, "column": "accuracy"}
        figure(f"accuracy, {name}", statistics.mean(values), least=min(values), most=max(values), **place)
    return honest


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, default=data_folder(), help="folder of data sets")
    parser.add_argument("--audits", type=float, default=2.0, metavar="M", help="replies to recompute in a round")
    parser.add_argument("--seeds", type=int, default=40)
    parser.add_argument("--quick", action="store_true")
    options = parser.parse_args()
    if options.data is None:
        skip("MNIST is needed: --data FOLDER")
    torch.set_num_threads(1)
    whole = mnist(data=options.data)
    few = Data(whole.train.x[: CLIENTS * SAMPLES], whole.train.y[: CLIENTS * SAMPLES])
    task = Task(whole.model, whole.loss, few, whole.test, whole.metrics)
    honest = detection(task, 5 if options.quick else options.seeds, options.audits)
    honest += accuracy(task, 1 if options.quick else 5, options.audits, 10 if options.quick else 50)
    figure("honest clients excluded", honest, 0, at_least=False)


if __name__ == "__main__":
    run(main)

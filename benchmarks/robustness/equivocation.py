"""Gossip when attackers send different updates to different neighbours.

20 simulated workers on a random regular graph of degree 6, the digits, 200 steps of `gossip`. Two workers send the mean
of the honest updates plus some standard deviations to neighbours of even rank, and the mean minus that to the others.
Clipped gossip clips at the median distance between neighbours in a run without an attack. Beside the accuracy of the
honest workers' replicas stands their mean distance from their mean, over that from the initial parameters. `--quick`
does 60 steps with fewer rules and attacks.

Reading: In gossip, workers average with their neighbours, without a server. They train a digit classifier, and two of
20 attack; rows are the rules by which the others combine what they receive. Clipped gossip limits the influence of each
neighbour, and MoNNA averages the updates nearest to a worker's own. Each cell is the lowest test accuracy of any honest
worker. Columns give the size of the attackers' perturbation, in standard deviations of the honest updates.
"""

from __future__ import annotations

import argparse
import statistics
from functools import partial
from typing import Any

import torch
from torch import Tensor

from benchmarks.support.figures import figure, run
from quorate.attacks import Adversary, Attack
from quorate.attacks.equivocate import Equivocate
from quorate.core.errors import RunError
from quorate.core.prng import Rand
from quorate.engines import NullRecorder
from quorate.engines.simulator.simulator import Simulator
from quorate.exchange.aggregation import PreAggregatedRule
from quorate.exchange.aggregators import Aggregator
from quorate.exchange.aggregators.centered_clipping import centered_clipping
from quorate.exchange.aggregators.mean import mean
from quorate.exchange.aggregators.monna import monna
from quorate.exchange.aggregators.trimmed_mean import trimmed_mean
from quorate.exchange.exchange import Exchange
from quorate.exchange.pre_aggregators.nearest_neighbor_mixing import nearest_neighbor_mixing
from quorate.exchange.topologies.random_regular import random_regular
from quorate.programs.gossip import gossip
from quorate.tasks.digits import digits
from quorate.tasks.partitions.dirichlet import dirichlet
from quorate.tasks.partitions.iid import iid
from quorate.training.optimizer import Optimizer
from quorate.training.training import Training

WORKERS, BYZANTINE, DEGREE, RAND = 20, (9, 16), 6, Rand(0)
GRAPH = partial(random_regular, degree=DEGREE)
ATTACKS: dict[str, Attack | None] = {"no attack": None}
ATTACKS |= {f"{strength:g} deviations": Equivocate(strength) for strength in (1.5, 5.0, 20.0)}


class Replicas(NullRecorder):
    """Keeps the last parameters of each worker, and those in the middle of the run."""

    def __init__(self, middle: int) -> None:
        self.middle, self.then, self.last = middle, dict[int, Tensor](), dict[int, Tensor]()

    def commit(self, rank: int, step: int, now: float, loss: float, shared: Any, own: Any, metrics: Any = None) -> None:
        self.last[rank] = own["parameters"]
        if step == self.middle:
            self.then[rank] = own["parameters"].clone()


def trained(training: Training, rule: Aggregator, attack: Attack | None, steps: int) -> Replicas:
    """Run gossip, and return the workers' replicas."""
    adversary = None if attack is None else Adversary(attack, RAND, len(BYZANTINE), BYZANTINE)
    kept, optimizer = Replicas(steps // 2), Optimizer("sgd", {"lr": 0.1, "momentum": 0.9})
    program = partial(
        gossip,
        training=training,
        exchange=Exchange(aggregator=rule, adversary=adversary),
        optimizer=optimizer,
        topology=GRAPH,
        steps=steps,
        batch=20,
    )
    Simulator(WORKERS, recorder=kept).run(program)
    return kept


def measured(training: Training, kept: Replicas) -> dict[str, float]:
    """Return the lowest and the mean accuracy of the honest replicas, and how far they are apart."""
    honest = torch.stack([kept.last[rank] for rank in range(WORKERS) if rank not in BYZANTINE])
    right = [100 * training.evaluate(each)["accuracy"] for each in honest]
    centre = honest.mean(dim=0)
    apart = float((honest - centre).norm(dim=1).mean() / (centre - training.initial()).norm())
    return {"value": min(right), "mean": statistics.mean(right), "apart": apart}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--quick", action="store_true")
    options = parser.parse_args()
    steps = 60 if options.quick else options.steps
    torch.set_num_threads(1)
    for title, partition in (("Dirichlet(0.3)", partial(dirichlet, alpha=0.3)), ("IID", iid)):
        if options.quick and title == "IID":
            break
        training = Training(digits(), partition, WORKERS, RAND)
        then = trained(training, mean, None, steps).then
        links = [(rank, peer) for rank in range(WORKERS) for peer, _ in GRAPH(rank, WORKERS, 0) if peer > rank]
        radius = statistics.median(float((then[rank] - then[peer]).norm()) for rank, peer in links)
        f = len(BYZANTINE)
        mixing = PreAggregatedRule((partial(nearest_neighbor_mixing, f=f),), partial(trimmed_mean, f=f))
        rules: dict[str, Aggregator] = {
            "plain gossip": mean,
            "clipped gossip": partial(centered_clipping, f=f, radius=radius),
            "nearest-neighbour mixing, trimmed mean": mixing,
            "MoNNA": partial(monna, f=f),
        }
        for name, rule in rules.items():
            if options.quick and name == "MoNNA":
                continue
            for what, attack in ATTACKS.items():
                if options.quick and what == "1.5 deviations":
                    continue
                place = {"table": "gossip", "row": name, "column": what} if title != "IID" else {}
                title_of = f"{title}, {name}, {what}: lowest accuracy of an honest worker"
                try:
                    found = measured(training, trained(training, rule, attack, steps))
                    figure(title_of, found.pop("value"), unit="%", **place, **found)
                except RunError:
                    figure(title_of, None, text="diverges", **place)


if __name__ == "__main__":
    run(main)

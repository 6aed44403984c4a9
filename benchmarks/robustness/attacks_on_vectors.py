"""Test accuracy of each aggregation rule under each attack.

`--steps`: softmax regression on scikit-learn's digits, 20 workers of which 4 are Byzantine, gradients on all of their
images. Labels are by Dirichlet(0.3); with `--iid`, data are IID. Measured is the test accuracy, and for the backdoor
also its success rate, the share of triggered images that are classified as its target.

`--draws`: a single round of 45 workers of which 10 are Byzantine. Honest updates are a common Gaussian vector plus as
much of each worker's own. Measured is the distance of the aggregate from the honest mean, over that mean's norm.

Byzantine workers know all honest updates, and the rule. All rules and attacks are stored, some of them shown. `--quick`
trains for 40 steps under some attacks.

Reading: 4 of 20 workers attack a digit classifier. Rows are attacks, columns aggregation rules: Krum picks the update
closest to its neighbours, CAF down-weights updates that deviate in the direction of largest variance, and NNM
(nearest-neighbour mixing) first averages each update with its neighbours. Attackers send the honest mean with a small
shift (`alie`), negated (`sign_flip`) or times the most harmful negative factor (`best_ipm`); noise (`gaussian`); an
honest worker's update (`mimic`); their own update times a large negative factor (`reversed_gradient`); or an update
trained on wrong labels (`label_flip`) or on images with a trigger (`backdoor`). The backdoor's success rate is the
share of such images that get the attacker's label; lower is better. The workers' data are heterogeneous, which costs
the median and Krum accuracy even without an attack. Krum keeps a single update, so forged updates that are close to the
honest mean can even help it. With IID data, robust rules lose little to any attack.
"""

from __future__ import annotations

import argparse
import statistics
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from math import inf, isfinite, sqrt
from typing import Any

import torch
from torch import Tensor

from benchmarks.support.figures import figure, run
from quorate.attacks import AdversaryView, Attack
from quorate.attacks.alie import Alie
from quorate.attacks.backdoor import Backdoor
from quorate.attacks.ipm import Ipm
from quorate.core import registry
from quorate.core.errors import QuorateError
from quorate.core.prng import Rand, StepContext
from quorate.exchange.aggregation import PreAggregatedRule
from quorate.exchange.aggregators import Aggregator, max_byzantine, runtime_arguments
from quorate.tasks import Data
from quorate.tasks.digits import digits
from quorate.tasks.partitions.dirichlet import dirichlet
from quorate.tasks.partitions.iid import iid

N, F, D = 45, 10, 2_000
WORKERS, BYZANTINE, LABELS = 20, 4, 10
LR = 1.0
NO_RULES = ("majority_vote",)  # they combine signs, not updates
BEFORE = (("nearest_neighbor_mixing", "trimmed_mean"), ("bucketing", "trimmed_mean"))
ATTACKS: dict[str, Attack | None] = {"none": None}
ATTACKS |= {name: registry.build("attack", {"name": name}) for name in sorted(registry.names("attack"))}
ATTACKS |= {"alie, z = 1.5": Alie(1.5), "ipm, epsilon = 1": Ipm(1.0)}
SHOWN_ATTACKS = {"none": "no attack"} | {
    name: f"`{name}`"
    for name in ("alie", "best_ipm", "gaussian", "label_flip", "mimic", "reversed_gradient", "sign_flip", "backdoor")
}
SHOWN_RULES = {
    "mean": "mean",
    "median": "median",
    "krum": "Krum",
    "caf": "CAF",
    "nearest_neighbor_mixing + trimmed_mean": "NNM, trimmed mean",
}


def rules(n: int, f: int, radius: float) -> dict[str, Aggregator]:
    """Return every aggregator that withstands f of n, with the usual settings."""
    known = {"f": f, "radius": radius, "size": 2}

    def filled(kind: str, name: str, **other: Any) -> Any:
        part = registry.find(kind, name)
        given = runtime_arguments(part)
        return partial(
            part, **{key: (known | other)[key] for key in registry.settings(part) if key in known and key not in given}
        )

    found = {name: filled("aggregator", name) for name in registry.names("aggregator") if name not in NO_RULES}
    found = {name: rule for name, rule in found.items() if name == "mean" or _takes(rule, n, f)}
    for before, name in BEFORE:
        if before in registry.names("pre_aggregator") and name in found:
            halved = min(f, (-(-n // 2) - 1) // 2) if before == "bucketing" else f
            after = filled("aggregator", name, f=halved)
            found[f"{before} + {name}"] = PreAggregatedRule((filled("pre_aggregator", before),), after)
    return {"mean": found.pop("mean"), **found}


def _takes(rule: Aggregator, n: int, f: int) -> bool:
    """Whether a rule allows for f of n, in theory and in time."""
    if max_byzantine(rule, n) < f:
        return False
    try:
        aggregated(rule, None, torch.eye(n), torch.empty(0, n), StepContext(0, 0, n, Rand(0)), None)
    except QuorateError:
        return False
    return True


def aggregated(
    rule: Aggregator, attack: Attack | None, honest: Tensor, own: Tensor, at: StepContext, last: Tensor | None
) -> Tensor:
    """Return the aggregate of the honest updates (m, d) and of those forged in place of the last ones (f, d)."""
    given = {"last": last, "rand": at.shared.fold("aggregation")}
    rule = partial(rule, **{name: given[name] for name in runtime_arguments(rule)})
    rows = [*honest]
    if attack is not None:
        byzantine = tuple(range(len(honest), len(honest) + len(own)))
        for rank, mine in zip(byzantine, own, strict=True):
            forged = attack.forge(AdversaryView(mine, honest, byzantine, at._replace(rank=rank), last, rule))
            if forged is None and max_byzantine(rule, at.size):  # the rule knows that an update is missing
                forged = torch.full_like(mine, torch.nan)
            rows += [] if forged is None else [forged] * (len(own) if attack.alike else 1)
            if attack.alike:
                break
    else:
        rows += [*own]
    return rule(torch.stack(rows))


def one_round(rule: Aggregator, attack: Attack | None, draws: int) -> float:
    """Return the median relative distance from the honest mean."""
    relative = []
    for draw in range(draws):
        generator = Rand(draw).generator()
        updates = torch.randn(D, generator=generator) + torch.randn(N, D, generator=generator)
        honest, own = updates[: N - F], updates[N - F :]
        centre = updates.mean(dim=0) if attack is None else honest.mean(dim=0)
        moved = float((aggregated(rule, attack, honest, own, StepContext(0, 0, N, Rand(draw)), None) - centre).norm())
        relative.append(moved / float(centre.norm()) if isfinite(moved) else inf)
    return statistics.median(relative)


@dataclass(frozen=True)
class Digits:
    """Softmax regression on the digits of `WORKERS` workers, as flat parameters (d,)."""

    shards: list[Data]
    test: Data

    @staticmethod
    def divided(alike: bool) -> Digits:
        """Divide the training images, evenly or by a Dirichlet distribution."""
        task = digits()
        divide: Callable[..., list[Tensor]] = iid if alike else partial(dirichlet, alpha=0.3)
        shards = divide(task.train, size=WORKERS, rand=Rand(0).fold("shards"))
        return Digits([Data(task.train.x[shard], task.train.y[shard]) for shard in shards], task.test)

    def gradients(self, parameters: Tensor) -> Tensor:
        """Return (n, d): each worker's gradient on all its images."""
        counts = [len(data) for data in self.shards]
        x, y = torch.cat([data.x for data in self.shards]), torch.cat([data.y for data in self.shards])
        error = self.output(parameters, x).softmax(dim=1)
        error[torch.arange(len(y)), y] -= 1
        pairs = zip(_with_one(x).split(counts), error.split(counts), counts, strict=True)
        return torch.stack([(theirs.T @ wrong / count).flatten() for theirs, wrong, count in pairs])

    def output(self, parameters: Tensor, x: Tensor) -> Tensor:
        """Return (n, labels)."""
        return _with_one(x) @ parameters.view(-1, LABELS)


def _with_one(x: Tensor) -> Tensor:
    return torch.cat([x, torch.ones(len(x), 1)], dim=1)


def trained(made: Digits, rule: Aggregator, attack: Attack | None, steps: int) -> tuple[float, float | None]:
    """Train, and return the test accuracy and the success rate of a backdoor, in percent."""
    if attack is not None:
        poisoned = [attack.poisoned(data, LABELS, Rand(rank)) for rank, data in enumerate(made.shards)]
        made = Digits([*made.shards[:-BYZANTINE], *poisoned[-BYZANTINE:]], made.test)
    parameters, last = torch.zeros(65 * LABELS), None
    for step in range(steps):
        rows = made.gradients(parameters)
        at = StepContext(step, 0, WORKERS, Rand(0))
        last = aggregated(rule, attack, rows[:-BYZANTINE], rows[-BYZANTINE:], at, last)
        parameters = parameters - LR * last
        if not parameters.isfinite().all():
            break
    test = made.test
    right = 100 * float((made.output(parameters, test.x).argmax(dim=1) == test.y).double().mean())
    if not isinstance(attack, Backdoor):
        return right, None
    return right, 100 * attack.success(made.output(parameters, attack.add_trigger(test.x)), test.y)


def rounds(draws: int) -> None:
    """Measure single rounds under all attacks."""
    for name, attack in ATTACKS.items():
        found = {rule: one_round(made, attack, draws) for rule, made in rules(N, F, sqrt(D)).items()}
        worst = max(value for rule, value in found.items() if rule != "mean")
        figure(
            f"a round, {name}: largest distance of a robust rule", worst, rules={k: str(v) for k, v in found.items()}
        )


def runs(steps: int, alike: bool, quick: bool) -> None:
    """Measure runs under all attacks, or under some of those that the page shows."""
    made = Digits.divided(alike)
    start = made.gradients(torch.zeros(65 * LABELS))
    radius = float((start - start.mean(dim=0)).norm(dim=1).median())
    chosen = {
        name: rule for name, rule in rules(WORKERS, BYZANTINE, radius).items() if name in SHOWN_RULES or not quick
    }
    partition = "IID" if alike else "Dirichlet(0.3)"
    for name, attack in ATTACKS.items():
        if quick and name not in SHOWN_ATTACKS:
            continue
        found = {rule: trained(made, each, attack, steps) for rule, each in chosen.items()}
        accuracies = {rule: accuracy for rule, (accuracy, _) in found.items()}
        worst = min(value for rule, value in accuracies.items() if rule != "mean")
        figure(f"{partition}, {name}: lowest accuracy of a robust rule", worst, unit="%", rules=accuracies)
        for rule, column in SHOWN_RULES.items():
            if alike or name not in SHOWN_ATTACKS:
                continue
            accuracy, success = found[rule]
            row, place = SHOWN_ATTACKS[name], {"table": "test accuracy", "column": column, "unit": "%"}
            figure(f"{partition}, {name}, {rule}: accuracy", accuracy, row=row, **place)
            if success is not None:
                figure(f"{partition}, {name}, {rule}: success rate", success, row=f"{row}, success rate", **place)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--draws", type=int, default=5, help="of the single rounds; 0: none")
    parser.add_argument("--steps", type=int, default=50, help="of the runs; 0: no runs")
    parser.add_argument("--iid", action="store_true", help="IID data instead of Dirichlet(0.3)")
    parser.add_argument("--quick", action="store_true")
    options = parser.parse_args()
    draws, steps = (0, 40) if options.quick else (options.draws, options.steps)
    torch.set_num_threads(1)
    if draws:
        rounds(draws)
    if steps:
        runs(steps, options.iid, options.quick)


if __name__ == "__main__":
    run(main)

"""Accuracy and cost of each defence against Byzantine workers.

15 workers, two of them Byzantine, train a network of 51,000 parameters for 100 steps on 20,000 images of MNIST. Each
has other digits (Dirichlet 0.3), and all weigh alike. The attackers know the rule and all honest updates. Each defence
is run under all of `ATTACKS` with the first seed, and under the two most harmful ones with the other seeds, too. The
one with the lowest mean accuracy is its strongest attack.

Time is that of a simulated cluster with links of 1 Gbit/s, and the measured CPU time of one core to aggregate, or to
encode, hash and decode, is added to each step. Time, bytes and computed gradients are those of the first run without an
attack, over plain averaging's.

Redundancy codes, reactive checks and audits need workers that can read all data. Codes restore the same gradients
under any attack, and are run without one. Checks and audits have no rule to search against, and are
run under `FIXED_ATTACKS`. `--only` chooses defences, and `--quick` has the digits data set, 60 steps, one seed, two
attacks and three defences. Runs are kept in `runs/trials`, so that an interrupted benchmark goes on.

`ipm` sends the honest mean times minus epsilon, `best_ipm` searches for the most harmful epsilon in every step, and
`mimic` copies one honest worker. No attack is designed for `fltrust`.

Reading: Fifteen simulated workers with different classes train an MLP on MNIST, and two of them attack. In this
section, square brackets hold the range of three seeds.

The strongest attack is the most harmful of nine for that defence, or of three in the last two rows. Attacks that we did
not try may do more harm. The bytes that are sent and the gradients that are computed are relative to plain averaging.

`fltrust` compares each update with that of a trusted worker. "Root data" means that this worker has 100 samples of all
classes.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, partial
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
from torch import Tensor, nn

from benchmarks.robustness.combining import combining_seconds
from benchmarks.support.figures import data_folder, figure, run, skip
from quorate.analyses.experiments.trials import Outcome, run_trials
from quorate.core import registry
from quorate.core.prng import Rand
from quorate.exchange.aggregation import PreAggregatedRule
from quorate.exchange.aggregators import runtime_arguments
from quorate.exchange.pre_aggregators.nearest_neighbor_mixing import nearest_neighbor_mixing
from quorate.exchange.redundancy_codes.cyclic import Cyclic
from quorate.exchange.redundancy_codes.repetition import Repetition
from quorate.runs.recipe.given import build_recipe
from quorate.runs.recipe.recipe import Recipe
from quorate.tasks import Data, Task
from quorate.tasks.mnist import mnist
from quorate.tasks.partitions.dirichlet import dirichlet

WORKERS, F, IMAGES = 15, 2, 20_000
SEEDS = (7, 8, 9)
ATTACKS: dict[str, dict[str, Any]] = {
    "`best_ipm`": {"name": "best_ipm", "most": 20.0, "evaluations": 8},
    "`best_alie`": {"name": "best_alie", "most": 20.0, "evaluations": 8},
    "`ipm`, epsilon 1": {"name": "ipm", "epsilon": 1.0},
    "`ipm`, epsilon 10": {"name": "ipm", "epsilon": 10.0},
    "`alie`, z 1": {"name": "alie", "z": 1.0},
    "`alie`, z 3": {"name": "alie", "z": 3.0},
    "`min_max`": {"name": "min_max"},
    "`mimic`": {"name": "mimic"},
    "`label_flip`": {"name": "label_flip"},
}
FIXED_ATTACKS = ("`ipm`, epsilon 10", "`alie`, z 3", "`label_flip`")
CONFIRMED = 2  # attacks on each defence that are run with all seeds
LOCAL_STEPS, ROOT_SAMPLES = 8, 100


@dataclass(frozen=True)
class Defence:
    """A defence.

    Args:
        name: its row.
        tables: of the recipe.
        combine: see `combining_seconds`; None: nothing is computed.
        replicated: workers need to read all data.
        exact: the result is that of a run without an attack.
    """

    name: str
    tables: dict[str, Any] = field(hash=False, default_factory=dict)
    combine: Any = None
    replicated: bool = False
    exact: bool = False


def rule(name: str, **settings: Any) -> Defence:
    """Return the defence by an aggregator."""
    found = registry.find("aggregator", name)
    given = {"rand": Rand(0), "last": None}
    more = {key: given[key] for key in runtime_arguments(found)}
    return Defence(
        f"`{name}`", {"aggregator": {"name": name, "f": F, **settings}}, partial(found, f=F, **settings, **more)
    )


def with_momentum(defence: Defence) -> Defence:
    """Return a defence after worker momentum."""
    codec = [{"name": "momentum", "beta": 0.9}]
    return Defence(f"{defence.name}, worker momentum", defence.tables | {"codec": codec}, defence.combine)


def with_root_data(defence: Defence) -> Defence:
    """Return a defence whose trusted worker has a random sample of all data."""
    partition = {"name": "benchmarks.robustness.defences:root_and_dirichlet"}
    return Defence(f"{defence.name}, root data", defence.tables | {"partition": partition}, defence.combine)


def root_and_dirichlet(data: Data, size: int, rand: Rand) -> list[Tensor]:
    """Give rank 0 a few random samples, and divide the others by Dirichlet(0.3)."""
    order = torch.randperm(len(data), generator=rand.fold("root").generator())
    root, rest = order[:ROOT_SAMPLES].sort().values, order[ROOT_SAMPLES:].sort().values
    return [root, *(rest[each] for each in dirichlet(Data(data.x[rest], data.y[rest]), size - 1, rand, alpha=0.3))]


RULES = [
    rule("caf"),
    rule("dnc"),
    rule("median"),
    rule("trimmed_mean"),
    rule("geometric_median"),
    rule("multi_krum"),
    rule("centered_clipping", radius=1.0),
    rule("fltrust"),
    with_root_data(rule("fltrust")),
]
FLTRUST = {"as in the paper": rule("fltrust"), "`count_own = true`": rule("fltrust", count_own=True)}
MIXED = Defence(
    "`trimmed_mean` after mixing",
    RULES[3].tables | {"pre_aggregator": [{"name": "nearest_neighbor_mixing", "f": F}]},
    PreAggregatedRule((partial(nearest_neighbor_mixing, f=F),), RULES[3].combine),
)
CODES = [
    Defence(
        "`repetition`",
        {"program": {"name": "coded_sgd"}, "code": {"name": "repetition", "s": F}},
        Repetition(F),
        replicated=True,
        exact=True,
    ),
    Defence(
        "`cyclic`",
        {"program": {"name": "coded_sgd"}, "code": {"name": "cyclic", "s": F}},
        Cyclic(F),
        replicated=True,
        exact=True,
    ),
    Defence("`reactive_sgd`", {"program": {"name": "reactive_sgd", "s": F, "check": 0.2}}, replicated=True),
    Defence(
        "`audited_local_sgd`",
        {"program": {"name": "audited_local_sgd", "s": F, "check": 0.2, "tau": LOCAL_STEPS}},
        replicated=True,
    ),
]
DEFENCES = [Defence("none"), *RULES, with_momentum(RULES[0]), with_momentum(RULES[2]), MIXED, *CODES]
QUICK = [DEFENCES[0], RULES[0], CODES[0]]
NAMED = {each.name.replace("`", ""): each for each in DEFENCES}


@cache
def images(*, data: Path) -> Task:
    """Return a part of MNIST with a small network, read once for all runs of a process."""
    whole = mnist(data=data)
    return replace(whole, model=network, train=Data(whole.train.x[:IMAGES], whole.train.y[:IMAGES]))


def network() -> nn.Module:
    return nn.Sequential(nn.Linear(784, 64), nn.ReLU(), nn.Linear(64, 10))


@dataclass(frozen=True)
class Job:
    """One run; `attack` is a key of `ATTACKS`, or empty."""

    defence: Defence
    attack: str
    seed: int

    def recipe(self, options: argparse.Namespace) -> Recipe:
        """Return the recipe."""
        given = self.defence.tables
        tables = {
            "seed": self.seed,
            "workers": WORKERS,
            "task": {"name": "digits" if options.quick else "benchmarks.robustness.defences:images"},
            "partition": {"name": "dirichlet", "alpha": 0.3},
            "optimizer": {"name": "sgd", "lr": options.lr},
            "learning_rate": {"name": "cosine", "steps": options.steps},
            "cluster": {"seconds_per_sample": "100 us", "uplink": "1 Gbit/s", "downlink": "1 Gbit/s"},
            "record": {"evaluate": 0, "checkpoint": 0},
            **given,
            "program": {"name": "synchronous_sgd", "steps": options.steps, "batch": 20} | given.get("program", {}),
        }
        if tables["program"]["name"] in ("coded_sgd", "reactive_sgd"):  # their workers draw from all rows
            del tables["partition"]
        if not self.defence.replicated:
            tables |= {"training": {"objective": "workers"}, "simulator": {"batching": "vectorised"}}
        if self.attack:
            tables |= {"attack": ATTACKS[self.attack], "adversary": {"f": F}}
        return replace(build_recipe(tables, {}), name="defence")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, default=data_folder(), help="the folder of data sets")
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--only", nargs="+", choices=list(NAMED), default=list(NAMED), help="plain averaging first")
    parser.add_argument("--steps", type=int, default=100)
    parser.add_argument("--lr", type=float, default=0.5)
    parser.add_argument("--processes", type=int, help="runs at once; default: one for each core")
    options = parser.parse_args()
    if options.data is None and not options.quick:
        skip("MNIST is needed: --data FOLDER")
    torch.set_num_threads(1)
    defences = QUICK if options.quick else [NAMED[name] for name in options.only]
    if options.quick:
        options.steps = 60
    seeds = SEEDS[:1] if options.quick else SEEDS
    plain: dict[str, float] = {}
    for defence in defences:
        cell: dict[str, Any] = {"table": "defence", "row": defence.name}
        honest = train(defence, "", seeds, options)
        record_accuracy(f"{defence.name}: accuracy", honest, column="accuracy, no attack", **cell)
        record_strongest_attack(defence, seeds, options)
        costs = costs_of(defence, honest[0].result, options.steps)
        plain = plain or costs
        for column, value in costs.items():
            title = f"{defence.name}: {column} over plain averaging"
            place = {} if column == "time" else {"column": column, **cell}  # the page shows no timing of this long run
            figure(title, value / plain[column], unit="x", **place)
    for row, defence in FLTRUST.items() if NAMED["fltrust"] in defences else ():
        for column, each in {"trusted worker has few classes": defence, "root data": with_root_data(defence)}.items():
            cell = {"table": "accuracy of `fltrust` without an attack", "row": row, "column": column}
            record_accuracy(f"`fltrust`, {row}, {column}", train(each, "", seeds, options), **cell)


def train(defence: Defence, attack: str, seeds: Sequence[int], options: argparse.Namespace) -> list[Outcome]:
    """Return the outcome of a run for each seed."""
    recipes = [Job(defence, attack, seed).recipe(options) for seed in seeds]
    outcomes = run_trials(recipes, options.data, options.processes)
    for each in outcomes:
        if each.failed and not attack:
            raise SystemExit(f"error: {defence.name} fails without an attack: {each.failed}")
        if each.failed:
            print(f"{defence.name} stops under {attack}: {each.failed}", file=sys.stderr, flush=True)
    return outcomes


def accuracies_of(outcomes: Sequence[Outcome]) -> list[float]:
    """Return test accuracies in per cent; 0 for a run that an attack has stopped."""
    return [100 * each.result.get("accuracy", 0.0) for each in outcomes]


def record_accuracy(title: str, outcomes: Sequence[Outcome], **more: Any) -> None:
    """Record the mean accuracy of some runs, with the lowest and the highest."""
    values = accuracies_of(outcomes)
    text = f"{fmean(values):.1f} % [{min(values):.1f}, {max(values):.1f}]"
    if stopped := sum(bool(each.failed) for each in outcomes):
        text = "the run stops" if stopped == len(values) else f"{text}; {stopped} stopped, as 0"
    figure(title, fmean(values), unit="%", text=text, by_seed=values, **more)


def record_strongest_attack(defence: Defence, seeds: Sequence[int], options: argparse.Namespace) -> None:
    """Try all attacks with the first seed and the most harmful ones with all seeds, and record the strongest."""
    cell: dict[str, Any] = {"table": "defence", "row": defence.name}
    title = f"{defence.name}: accuracy under the strongest attack"
    if defence.exact:
        figure(title, None, text="unchanged under any attack", column="under the strongest attack", **cell)
        return
    attacks = FIXED_ATTACKS[::2] if options.quick else FIXED_ATTACKS if defence.replicated else ATTACKS
    first = {attack: train(defence, attack, seeds[:1], options) for attack in attacks}
    screened = {attack: accuracies_of(outcomes)[0] for attack, outcomes in first.items()}
    confirmed = {
        attack: first[attack] + train(defence, attack, seeds[1:], options)
        for attack in sorted(screened, key=screened.__getitem__)[:CONFIRMED]
    }
    strongest = min(confirmed, key=lambda attack: fmean(accuracies_of(confirmed[attack])))
    record_accuracy(title, confirmed[strongest], column="under the strongest attack", first_seed=screened, **cell)
    figure(f"{defence.name}: strongest attack", None, text=strongest, column="strongest attack", **cell)


def costs_of(defence: Defence, result: Mapping[str, Any], steps: int) -> dict[str, float]:
    """Return what a run without an attack has cost: its time on the cluster, bytes, and computed gradients."""
    costs, extra = result["costs"]["worker"], 0.0
    if defence.combine is not None:
        rows = torch.randn(WORKERS, int(costs["parameter_bytes"] / 4), generator=Rand(0).generator())
        extra = steps * combining_seconds(defence.combine, rows)
    return {"time": result["clock_seconds"] + extra, "bytes": result["bytes"], "gradients": costs["samples"]}


if __name__ == "__main__":
    run(main)

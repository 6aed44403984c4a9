"""What does each defence against Byzantine workers cost, and what does it save?

15 workers, two of them Byzantine, train a network of 51,000 parameters for 100 steps on 20,000 images of MNIST. Each
has other digits (Dirichlet 0.3), and all weigh alike. Each defence is run without an attack, and under two; the least
accuracy counts. Time is that of a simulated cluster with links of 1 Gbit/s, and the measured time of one core to
aggregate, or to encode, hash and decode, is added to each step. Time, bytes and computed gradients are those of the run
without an attack, over plain averaging's.

Redundancy codes, reactive checks and audits need workers that can read all data. Codes restore the same gradients
under any attack (`draco_same.py`), and are run without one; checks and audits are run under one. `--only` chooses
defences, and `--quick` has the digits data set, 60 steps, and two of them. Runs are kept in `runs/trials`, so that an
interrupted benchmark goes on.

Reading: one run for each number. `audited_local_sgd` synchronises every eighth step only.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cache, partial
from pathlib import Path
from typing import Any

import torch
from torch import nn

from benchmarks.robustness.combining import combining_seconds
from benchmarks.support.figures import data_folder, figure, run, skip
from quorate.core import registry
from quorate.core.prng import Rand
from quorate.exchange.aggregation import PreAggregatedRule
from quorate.exchange.aggregators import runtime_arguments
from quorate.exchange.pre_aggregators.nearest_neighbor_mixing import nearest_neighbor_mixing
from quorate.exchange.redundancy_codes.cyclic import Cyclic
from quorate.exchange.redundancy_codes.repetition import Repetition
from quorate.runs.recipe.given import recipe_of
from quorate.runs.recipe.recipe import Recipe
from quorate.studies.experiments.trials import carry_out
from quorate.tasks import Data, Task
from quorate.tasks.mnist import mnist

WORKERS, F, IMAGES = 15, 2, 20_000
ATTACKS = ("min_max", "label_flip")
LOCAL_STEPS = 8


@dataclass(frozen=True)
class Defence:
    """A defence.

    Args:
        name: its row.
        tables: of the recipe.
        combine: see `combining_seconds`; None: nothing is computed.
        replicated: workers need to read all data.
        exact: the result is that of a run without an attack, as `draco_same.py` shows.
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


RULES = [
    rule("caf"),
    rule("dnc"),
    rule("median"),
    rule("trimmed_mean"),
    rule("geometric_median"),
    rule("multi_krum"),
    rule("centered_clipping", radius=1.0),
    rule("fltrust"),
]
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
    """One run; without an attack, it is \"\"."""

    defence: Defence
    attack: str

    def recipe(self, options: argparse.Namespace) -> Recipe:
        """Return the recipe."""
        given = self.defence.tables
        tables = {
            "seed": 7,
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
        if not self.defence.replicated:
            tables |= {"training": {"objective": "workers"}, "simulator": {"batching": "vectorised"}}
        if self.attack:
            tables |= {"attack": {"name": self.attack}, "adversary": {"f": F}}
        return replace(recipe_of(tables, {}), name="defence")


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
    jobs = [
        Job(defence, attack)
        for defence in defences
        for attack in ("", *(() if defence.exact else ATTACKS[-1:] if defence.replicated else ATTACKS))
    ]
    recipes = [job.recipe(options) for job in jobs]
    found = dict(zip(jobs, carry_out(recipes, options.data, options.processes, said), strict=True))
    plain: dict[str, float] = {}
    for defence in defences:
        honest = found[Job(defence, "")].result
        accuracies = {
            job.attack: 100 * each.result.get("accuracy", 0.0)  # 0 if the attack has stopped the run
            for job, each in found.items()
            if job.defence is defence and job.attack
        }
        cell = {"table": "defence", "row": defence.name}
        figure(f"{defence.name}: accuracy", 100 * honest["accuracy"], unit="%", column="accuracy, no attack", **cell)
        least, worst = min(((value, attack) for attack, value in accuracies.items()), default=(None, ""))
        text = "the same under any" if least is None else f"{least:.1f} %, `{worst}`"
        title = f"{defence.name}: least accuracy"
        figure(title, least, text=text, column="worst attack", accuracies=accuracies, **cell)
        costs = costs_of(defence, honest, options.steps)
        plain = plain or costs
        for column, value in costs.items():
            title = f"{defence.name}: {column} over plain averaging"
            figure(title, value / plain[column], unit="x", column=column, **cell)


def costs_of(defence: Defence, result: Mapping[str, Any], steps: int) -> dict[str, float]:
    """Return what a run without an attack has cost: its time on the cluster, bytes, and computed gradients."""
    costs, extra = result["costs"]["worker"], 0.0
    if defence.combine is not None:
        rows = torch.randn(WORKERS, int(costs["parameter_bytes"] / 4), generator=Rand(0).generator())
        extra = steps * combining_seconds(defence.combine, rows)
    return {"time": result["clock_seconds"] + extra, "bytes": result["bytes"], "gradients": costs["samples"]}


def said(done: int) -> None:
    print(f"{done} runs done", file=sys.stderr, flush=True)


if __name__ == "__main__":
    run(main)

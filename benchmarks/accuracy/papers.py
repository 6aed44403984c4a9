"""Published results that the recipes in `recipes/papers/` reproduce.

The recipes of FedAvg, SCAFFOLD and ByzFL are run with several seeds; `--only fedavg` runs those of one paper, and
`--only` none. The figures of ADPSGD are taken from the stored results of
`periods.py`. Intervals are by Student's t at 97 %; differences are taken seed by seed. `--quick` has FedAvg
with two seeds. Runs are kept in `runs/trials`, so that an interrupted benchmark goes on.

Reading: The recipes of `recipes/papers/` run in the simulator. Here, brackets hold the confidence interval of the mean
over seeds; other figures are single runs. See also [FedAvg](federations.md) and [DRACO](robustness.md).
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from benchmarks.support.figures import data_folder, figure, run, skip
from benchmarks.support.paths import RESULTS, ROOT
from quorate.analyses.experiments.experiment import Options, Row, run_variants
from quorate.analyses.experiments.measure import Measure, parse_metric_options
from quorate.analyses.experiments.statistics import interval
from quorate.analyses.experiments.variants import Variant
from quorate.runs.recipe.given import build_recipe_source

RECIPES = ROOT / "recipes" / "papers"


@dataclass(frozen=True)
class Result:
    """A published figure that recipes reproduce.

    Args:
        row: what it is.
        published: as the table shows it.
        differs: how our data and sizes differ.
        recipes: one; or two, whose difference it is.
        metric, target: see `wanted`.
    """

    row: str
    published: str
    differs: str
    recipes: tuple[str, ...]
    metric: str | None = None
    target: str | None = None


@dataclass(frozen=True)
class Stored:
    """A published figure that another benchmark has compared.

    Args:
        benchmark: whose results are stored.
        figures: their names there; several are those of several seeds.
    """

    row: str
    published: str
    differs: str
    benchmark: str
    figures: tuple[str, ...]


RATE = "one learning rate, not the best of many"
BYZFL = "2NN, not a CNN; Dirichlet(0.5); 200 steps, not 800; one attack"
LOSS = "{}: loss of ADPSGD over constant period, median of seeds"
SPEED = "cifar10, {} Gbit/s, ratio {}: speed-up over every step"
PAPERS: dict[str, Sequence[Result]] = {
    "fedavg": [
        Result(
            "FedAvg, 2NN on MNIST, IID: rounds to an accuracy of 97 %",
            "87",
            RATE,
            ("fedavg_2017_fed_avg",),
            "steps",
            "accuracy=0.97",
        ),
    ],
    "scaffold": [
        Result(
            "SCAFFOLD: accuracy gain over FedAvg",
            "1.4 points",
            "MNIST, not EMNIST; Dirichlet(0.1), not 10 % similar; 30 rounds, not 1,000",
            ("scaffold_2020_scaffold", "scaffold_2020_fed_avg"),
        ),
    ],
    "byzfl": [
        Result(f"ByzFL, {name}: accuracy", "a colour", BYZFL, (f"byzfl_2025_{name.replace(' ', '_')}",))
        for name in ("trimmed mean", "geometric median", "mean")
    ],
}
STORED = [
    *(
        Stored(
            f"ADPSGD, {label}: loss relative to a constant period", "below 1", differs, "periods", (LOSS.format(name),)
        )
        for name, label, differs in (
            ("cifar10", "CIFAR-10", "ResNet of 8 layers, not GoogLeNet; a fifth of the images"),
            ("mnist", "MNIST", "2NN, not GoogLeNet on CIFAR-10"),
        )
    ),
    *(
        Stored(
            f"ADPSGD, {link} Gbit/s: speed-up over averaging every step",
            f"{published}x",
            "simulated, with the ratio of communication to computation that the published figure implies",
            "periods",
            (SPEED.format(link, ratio),),
        )
        for link, ratio, published in ((100, 0.32, 1.27), (10, 1.26, 1.95))
    ),
]
MISSING = {
    "FedAvg's CNN where clients have two digits each": "350 rounds take an hour of one core",
    "FedAvg on CIFAR-10 and Shakespeare, SCAFFOLD on EMNIST": (
        "the data sets, or the papers' partitions, were not available"
    ),
    "ADPSGD on ImageNet, DRACO with ResNet-18": "a CPU would take weeks",
    "ByzFL's heat maps": "they show accuracies as colours, without numbers",
}


def main() -> None:
    """Run the recipes, and compare all results with the published ones."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, default=data_folder(), help="the folder of data sets")
    parser.add_argument("--only", nargs="*", choices=list(PAPERS), default=list(PAPERS))
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--processes", type=int, help="runs at once; default: one for each core")
    parser.add_argument("--quick", action="store_true")
    options = parser.parse_args()
    if options.data is None:
        skip("MNIST is needed: --data FOLDER")
    torch.set_num_threads(1)
    chosen = Options(2 if options.quick else options.seeds, data=options.data, processes=options.processes)
    for name in ["fedavg"] if options.quick else options.only:
        for result in PAPERS[name]:
            record(result, reproduced(result, chosen))
    if options.quick:
        return
    for each in STORED:
        record(each, stored(each))
    for row, why in MISSING.items():
        figure(f"not reproduced: {row}", None, text=why, table="not reproduced", row=row, column="why")


def reproduced(result: Result, options: Options) -> list[float]:
    """Run recipes, and return the result of each seed; [] if one has none."""
    variants = [Variant(name, build_recipe_source(RECIPES / f"{name}.toml", {})) for name in result.recipes]
    rows = [Row(variant, each) for variant, each in zip(variants, run_variants(variants, options), strict=True)]
    measure = Measure.from_outcomes(
        parse_metric_options(result.target, result.metric), [each for row in rows for each in row.outcomes.values()]
    )
    first, *others = (row.values(measure) for row in rows)
    scale = 100 if measure.name == "accuracy" else 1
    return [scale * (value - sum(each[seed] for each in others)) for seed, value in first.items()]


def stored(result: Stored) -> list[float]:
    """Return the figure of another benchmark, for each seed if it has several."""
    runs = json.loads((RESULTS / f"{result.benchmark}.json").read_text())
    known = {each["figure"]: each.get("ratios") or [each["value"]] for run in runs for each in run["figures"]}
    return [value for name in result.figures for value in known[name]]


def record(result: Result | Stored, values: Sequence[float]) -> None:
    """Record a row of the table."""
    cell: dict[str, Any] = {"table": "published results", "row": result.row}
    figure(f"{result.row}, published", None, text=result.published, column="published", **cell)
    text, mean = "not reached by all seeds", None
    if values:
        own = interval(values)
        mean, text = own.mean, f"{own.mean:.3g}"
        if len(values) > 1:
            text += f" [{own.low:.3g}, {own.high:.3g}]"
    figure(result.row, mean, text=text, seeds=values, column="Quorate", **cell)
    figure(f"{result.row}, what differs", None, text=result.differs, column="differences from the paper", **cell)


if __name__ == "__main__":
    run(main)

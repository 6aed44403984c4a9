"""Test accuracy of models with batch normalisation on several workers and in federations.

    python -m benchmarks.accuracy.batch_norm workers      # 1 and 8 workers with the same total batch, seeds 0 to 2
    python -m benchmarks.accuracy.batch_norm resnet18     # the same with ResNet-18, on the lossless images
    python -m benchmarks.accuracy.batch_norm federation   # FedAvg on Dirichlet 0.3: averaged, local and group norm

By default, the first and the last. The model is the ResNet of 8 layers of `quorate/tasks/cifar10.py`, unless it is
named, the data a subset of CIFAR-10. `--quick` trains 1 and 8 workers for an epoch.

Reading: The runs are short, on a subset of CIFAR-10. One worker and eight workers use the same total batch of 128
samples, so each of the eight normalises over 16. In the federation, a ResNet of 8 layers uses batch normalisation with
running statistics that the server averages or that stay with each client, or group normalisation. Clients have
different labels, so local statistics do not fit the shared weights. Average the statistics, or use group normalisation.
"""

from __future__ import annotations

import argparse
from pathlib import Path
from statistics import mean
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.support.figures import data_folder, figure, run, skip
from quorate.runs import run as runs
from quorate.runs import run_folder
from quorate.runs.recipe.recipe import resolve

SGD = {"name": "sgd", "lr": 0.1, "momentum": 0.9, "nesterov": True, "weight_decay": 5e-4}


def trained(workers: int, **tables: Any) -> dict[str, Any]:
    """Train, and return the result and what `run.json` holds."""
    whole = {"workers": workers, "record": {"evaluate": 0, "checkpoint": 0}, **tables}
    recipe = resolve(whole, "batch_norm", Path(__file__).parent)
    with TemporaryDirectory() as folder:
        result = runs.simulate(recipe, workers, Path(folder, "run"), data_folder())
        return result | {"facts": run_folder.read(Path(folder, "run"))}


def task(normalization: str) -> dict[str, Any]:
    return {"name": "cifar10", "model": "resnet", "normalization": normalization}


def by_workers(name: str, its_task: dict[str, Any], epochs: int = 10, seeds: int = 3) -> None:
    """Compare 8 workers with one."""
    means = {}
    for workers in (1, 8):
        program = {"name": "synchronous_sgd", "epochs": epochs, "batch": 128 // workers}
        tables = {"task": its_task, "program": program, "optimizer": SGD}
        found = [100 * trained(workers, **tables, seed=seed)["accuracy"] for seed in range(seeds)]
        means[workers] = mean(found)
        place = {"table": "test accuracy", "row": name, "column": f"{workers} worker{'s' if workers > 1 else ''}"}
        figure(f"{name}, {workers} workers: test accuracy", means[workers], seeds=found, unit="%", **place)
    figure(f"{name}: points of accuracy of 8 workers over 1", means[8] - means[1], -1.0)


def in_federations() -> None:
    """Compare ways to normalise in a federation."""
    for normalization, rule, row in (
        ("batch", "average", "batch, statistics averaged"),
        ("batch", "local", "batch, statistics local"),
        ("group", "average", "group"),
    ):
        result = trained(
            10,
            task=task(normalization),
            buffers={"name": rule},
            partition={"name": "dirichlet", "alpha": 0.3},
            program={"name": "federated", "rounds": 30, "cohort": 5, "epochs": 2, "batch": 50},
            optimizer={"name": "sgd", "lr": 0.05, "momentum": 0.9},
            comparison={"local_only": False, "pooled": False, "clients": 10},
        )
        comparison = result["facts"].get("comparison")
        place = {"table": "normalisation in a federation", "row": row, "column": "test accuracy of the global model"}
        name = f"federation, {row}: test accuracy of the global model"
        figure(name, 100 * result["accuracy"], unit="%", comparison=comparison, **place)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parts = ["workers", "resnet18", "federation"]
    parser.add_argument("parts", nargs="*", choices=[[], *parts], help="default: workers and federation")
    parser.add_argument("--quick", action="store_true", help="1 and 8 workers, one epoch, one seed")
    options = parser.parse_args()
    folder = data_folder()
    if folder is None or not (folder / "cifar10").is_dir():
        skip("CIFAR-10 is needed: QUORATE_DATA=FOLDER")
    if options.quick:
        by_workers("ResNet of 8 layers", task("batch"), epochs=1, seeds=1)
        return
    chosen = options.parts or ["workers", "federation"]
    if "workers" in chosen:
        by_workers("ResNet of 8 layers", task("batch"))
        by_workers("the same, group normalisation", task("group"))
    if "resnet18" in chosen:
        by_workers(
            "ResNet-18", {"name": "benchmarks.support.resnet18:task", "file": "cifar10/cifar10_lossless_3500.npz"}
        )
    if "federation" in chosen:
        in_federations()


if __name__ == "__main__":
    run(main)

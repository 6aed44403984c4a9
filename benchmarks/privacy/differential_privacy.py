"""Test accuracy under differential privacy.

Two things can be protected. "examples": one client holds all data and trains by DP-SGD, which is the usual setting of
the literature, with batches of 256, 5 epochs on Adult and 3 on MNIST. "clients": 1,000 clients with equally many
examples each, of which Poisson sampling selects 100 a round for 50 rounds, and noise hides whether a client took part
at all. MNIST has a network of 26,010 parameters. delta = 1e-5; epsilon is computed by PLD.

`--published` repeats a row of the table in the tutorials of TensorFlow Privacy (github.com/tensorflow/privacy,
tutorials/README.md, commit 047e1ee): MNIST, the same network, learning rate 0.32, noise 1.2, norm 1, batches of 256 and
10 epochs. `--quick` protects examples of Adult only, with one epsilon and one epoch.

Reading: "Examples" protects each single example, by DP-SGD. "Clients" protects all the data of each of 1,000 clients. A
lower epsilon is a stronger guarantee, and delta is 1e-5. Each of Quorate's accuracies comes from one seed.

The second table repeats a run from TensorFlow Privacy's tutorial, whose accuracy is that of ten seeds. Both add the
same noise. Quorate reports a lower epsilon only because its accounting is tighter.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from pathlib import Path
from typing import Any

import torch

from benchmarks.support.figures import data_folder, figure, run, skip
from quorate.privacy.differential.accounting import Release, noise_for
from quorate.runs import run as runs
from quorate.runs.recipe.recipe import resolve

HERE = Path(__file__).parent
SAMPLES = {"adult": 32_561, "mnist": 60_000}
TASKS = {"adult": {"name": "adult"}, "mnist": {"name": "mnist_dp_cnn.py:mnist_dp_cnn"}}
NAMES = {"adult": "Adult", "mnist": "MNIST"}
EPOCHS = {"adult": 5, "mnist": 3}  # of DP-SGD
DELTA, CLIENTS, COHORT, BATCH = 1e-5, 1_000, 100, 256
PUBLISHED = {"accuracy": 0.950, "epsilon": 1.20}


def examples(task: dict[str, Any], samples: int, target: float | None, epochs: int) -> dict[str, Any]:
    """Return the recipe of DP-SGD on all data, with the noise for an epsilon; None: without noise or clipping."""
    steps = epochs * -(-samples // BATCH)
    privacy = {"example_clip_norm": 1.0, "delta": DELTA}
    if target is not None:
        release = Release(1.0, "poisson", BATCH, samples)
        privacy["example_noise_multiplier"] = round(noise_for(target, release, steps, DELTA), 3)
    return {
        "workers": 1,
        "task": task,
        "program": {"name": "federated", "rounds": epochs, "cohort": 1, "epochs": 1, "batch": BATCH},
        "optimizer": {"name": "sgd", "lr": 0.32},
        **({} if target is None else {"privacy": privacy}),
    }


def clients(task: dict[str, Any], target: float | None, rounds: int) -> dict[str, Any]:
    """Return the recipe of a federation whose clients are protected as a whole."""
    recipe: dict[str, Any] = {
        "workers": CLIENTS,
        "task": task,
        "program": {"name": "federated", "rounds": rounds, "cohort": COHORT, "epochs": 1, "batch": 10},
        "optimizer": {"name": "sgd", "lr": 0.1},
    }
    if target is not None:
        noise = noise_for(target, Release(1.0, "poisson", COHORT, CLIENTS), rounds, DELTA)
        recipe["selection"] = {"name": "poisson"}
        recipe["privacy"] = {"clip_norm": 0.3, "noise_multiplier": round(noise, 3), "delta": DELTA}
    return recipe


def measure(name: str, recipe: dict[str, Any], data: Path, seed: int) -> dict[str, Any]:
    """Run a recipe; return its accuracy and epsilon."""
    whole = {"seed": seed, "partition": {"name": "iid"}, "comparison": {"clients": 0}, **recipe}
    whole["record"] = {"evaluate": 0, "checkpoint": 0}
    began = time.perf_counter()
    with tempfile.TemporaryDirectory() as folder:
        chosen = resolve(whole, name, HERE)
        result = runs.simulate(chosen, chosen.workers, Path(folder) / "run", data)
    privacy, metrics = recipe.get("privacy", {}), result["metrics"]
    epsilon = metrics.get("epsilon", metrics.get("example_epsilon"))
    return {
        "accuracy": round(result["accuracy"], 4),
        "epsilon": None if epsilon is None else round(epsilon, 3),
        "noise": privacy.get("noise_multiplier", privacy.get("example_noise_multiplier", 0.0)),
        "seconds": round(time.perf_counter() - began),
    }


def published(data: Path, seed: int) -> None:
    """Repeat the published setting, and print both results."""
    recipe = examples(TASKS["mnist"], SAMPLES["mnist"], None, 10)
    recipe["privacy"] = {"example_clip_norm": 1.0, "example_noise_multiplier": 1.2, "delta": DELTA}
    found = measure("mnist, examples, as published", recipe, data, seed)
    for row, values in (("Quorate", found), ("TensorFlow Privacy's tutorial", PUBLISHED)):
        for column in ("accuracy", "epsilon"):
            place = {"table": "MNIST, 10 epochs, noise 1.2", "row": row, "column": column}
            figure(f"{row}: {column}", values[column], **place)


def main() -> None:
    """Measure the settings that the command line names."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, default=data_folder(), help="folder of data sets")
    parser.add_argument("--tasks", nargs="+", choices=SAMPLES, default=list(SAMPLES))
    parser.add_argument("--protect", nargs="+", choices=("examples", "clients"), default=["examples", "clients"])
    parser.add_argument("--epsilon", nargs="+", type=float, default=[8.0, 3.0, 1.0])
    parser.add_argument("--epochs", type=int, help="of DP-SGD")
    parser.add_argument("--rounds", type=int, default=50, help="of the federation")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--published", action="store_true", help="the published setting only")
    parser.add_argument("--quick", action="store_true", help="Adult, examples, one epsilon")
    given = parser.parse_args()
    torch.set_num_threads(1)
    if given.quick:
        given.tasks, given.protect, given.epsilon, given.epochs = ["adult"], ["examples"], [3.0], 1
    if given.published:
        given.tasks = ["mnist"]
    if missing := [f"{name}/" for name in given.tasks if given.data is None or not (given.data / name).is_dir()]:
        skip(f"no folder with {' and '.join(missing)}: name it by QUORATE_DATA or --data")
    if given.published:
        published(given.data, given.seed)
        return
    for task in given.tasks:
        for what in given.protect:
            for target in (None, *given.epsilon):
                chosen = TASKS[task]
                if what == "examples":
                    recipe = examples(chosen, SAMPLES[task], target, given.epochs or EPOCHS[task])
                else:
                    recipe = clients(chosen, target, given.rounds)
                goal = "no privacy" if target is None else f"epsilon {target:g}"
                found = measure(f"{task}, {what}, {goal}", recipe, given.data, given.seed)
                place = {"table": "accuracy", "row": f"{NAMES[task]}, {what}", "column": goal}
                figure(f"{task}, {what}, {goal}: accuracy", found.pop("accuracy"), **place, **found)


if __name__ == "__main__":
    run(main)

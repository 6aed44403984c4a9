"""The attack matrix of a recipe: its accuracy under every attack, with its own defence, plain averaging and others.

Every cell is a complete simulated training run from the same seed.
"""

from __future__ import annotations

import hashlib
import importlib
import math
import tempfile
import tomllib
from collections.abc import Callable, Iterator, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from quorate.attacks import Attack
from quorate.attacks.backdoor import Backdoor
from quorate.core import registry
from quorate.core.errors import QuorateError, RecipeError, RunError
from quorate.engines.simulator.batching import Batching
from quorate.exchange.aggregators import configured_f, is_robust, max_byzantine
from quorate.runs.engines.simulator import play
from quorate.runs.recipe import given
from quorate.runs.recipe.recipe import Recipe, resolve
from quorate.studies.experiments import workers
from quorate.studies.part_store import PartStore
from quorate.tasks import Data
from quorate.training.training import Training

NO_ATTACK, AVERAGING = "no attack", "mean"
Outcome = dict[str, float | str | None]


@dataclass(frozen=True)
class Cell:
    """A cell of the matrix.

    Args:
        partition, attack, defence: the labels of its table, row and column.
        recipe: the recipe of its run.
    """

    partition: str
    attack: str
    defence: str
    recipe: Recipe

    @property
    def key(self) -> str:
        """The hash of the recipe, which identifies the outcome in the folder."""
        return hashlib.sha256(self.recipe.to_toml(old_names=True).encode()).hexdigest()[:32]


def label_of(table: Mapping[str, Any]) -> str:
    """Return the label of a component from its table in the recipe: its name, with `alpha` or `size` if it is set."""
    numbers = [
        f"{value:g}" for key, value in table.items() if key in ("alpha", "size") and isinstance(value, int | float)
    ]
    return " ".join([str(table["name"]), *numbers])


def plan(
    recipe: Recipe,
    attacks: Sequence[str] | None = None,
    defences: Sequence[str] | None = None,
    partitions: Sequence[str] | None = None,
) -> tuple[list[Cell], dict[str, str]]:
    """Return the cells, row by row, and the defences that are skipped, with the reasons.

    Args:
        recipe: its aggregator, with its pre-aggregators, is the first defence. The number of Byzantine workers is the
            `f` of its [adversary], or else of its aggregator.
        attacks: names; None: all.
        defences: names of aggregators besides the recipe's and averaging; None: all robust ones.
        partitions: names, with a number after a space: "dirichlet 0.3"; None: the recipe's and, if that is `iid`,
            "dirichlet 0.3".

    Raises:
        RecipeError: for an unknown name, or if there is no Byzantine worker.
    """
    whole = tomllib.loads(recipe.to_toml())
    f = byzantine_workers(recipe)
    if f < 1:
        raise RecipeError(
            "the recipe has f = 0 Byzantine workers, so there is no attack to try",
            'f = 2 in [aggregator], with e.g. name = "trimmed_mean", or [adversary]\nf = 2',
        )
    own = defence_label(whole)
    columns: dict[str, dict[str, Any]] = {
        own: {key: whole[key] for key in ("aggregator", "pre_aggregator") if key in whole}
    }
    columns[AVERAGING] = {"aggregator": {"name": "mean"}}
    skipped: dict[str, str] = {}
    for name in defences if defences is not None else registry.names("aggregator"):
        rule = registry.find("aggregator", name)
        limit = max_byzantine(rule, recipe.plan(recipe.workers).trainers)
        if defences is None and not is_robust(rule):
            continue
        if limit < f:
            skipped[name] = f"withstands at most {limit} Byzantine workers of {recipe.workers}, not {f}"
            continue
        columns.setdefault(name, {"aggregator": {"name": name} | _settings("aggregator", name) | {"f": f}})
    divisions = {label_of(whole["partition"]): whole["partition"]}
    for text in partitions if partitions is not None else ["dirichlet 0.3"] * (whole["partition"]["name"] == "iid"):
        divisions[text] = _partition(text)
    adversary = whole.get("adversary", {}) | {"f": f}
    cells = []
    for label, partition in divisions.items():
        for attack in [NO_ATTACK, *(_applicable(recipe) if attacks is None else attacks)]:
            for defence, tables in columns.items():
                made = {key: each for key, each in deepcopy(whole).items() if key not in _REPLACED}
                made |= {"partition": partition, **tables}
                if attack != NO_ATTACK:
                    made |= {"attack": {"name": attack} | _settings("attack", attack), "adversary": adversary}
                cells.append(Cell(label, attack, defence, resolve(made, recipe.name, recipe.folder)))
    return cells, skipped


def _partition(text: str) -> dict[str, Any]:
    """Read a partition with its parameter: "dirichlet 0.3"."""
    name, *numbers = text.split() or [""]
    try:
        return {"name": name} | ({"alpha": float(numbers[0])} if numbers else {})
    except ValueError as error:
        raise RecipeError(f"`{text}` is not a partition with a number", '--partition "dirichlet 0.3"') from error


def _applicable(recipe: Recipe) -> list[str]:
    """Return the attacks that apply to a recipe's program: client attacks need a federation."""
    federated = recipe.plan(recipe.workers).federated
    return [
        name for name in registry.names("attack") if federated or registry.find("attack", name).client is Attack.client
    ]


def byzantine_workers(recipe: Recipe) -> int:
    """Return the number of Byzantine workers in the attack matrix of a recipe."""
    if recipe.hostile.ranks:
        return len(recipe.hostile.ranks)
    return recipe.hostile.f if recipe.hostile.f is not None else configured_f(recipe.exchange.aggregator)


_REPLACED = ("partition", "aggregator", "pre_aggregator", "attack", "adversary")


def defence_label(tables: Mapping[str, Any]) -> str:
    """Return the label of a recipe's defence: its pre-aggregators and its aggregator."""
    before = [label_of(each) for each in tables.get("pre_aggregator", ())]
    return " + ".join([*before, str(tables["aggregator"]["name"])])


def _settings(kind: str, name: str) -> dict[str, Any]:
    """Return the required settings of a component, from its first example."""
    part = registry.find(kind, name)
    needed = [key for key, each in registry.settings(part).items() if each.default is each.empty and key != "f"]
    module = importlib.import_module(f"{registry.package(kind)}.{name}") if ":" not in name else None
    for example in getattr(module, "EXAMPLES", ()):
        settings = example.keywords if isinstance(example, partial) else vars(example)
        return {key: settings[key] for key in needed if key in settings}
    return {}


def outcome(recipe: Recipe, data: Path | None) -> Outcome:
    """Return the outcome of a run.

    Returns:
        `accuracy` and `loss`. If the attack stopped the run, they are 0 and None, and `stopped` is the reason. If it
        could not start, there is only `failed`, the reason. Under a backdoor also `triggered`, the success rate: the
        share of test samples of other labels that are classified as the target if they have the trigger.
    """
    torch.set_num_threads(1)
    try:
        size, training = recipe.workers, recipe.training(recipe.workers, data)
        adversary = recipe.adversary(size)
        backdoor = adversary.attack if adversary is not None and isinstance(adversary.attack, Backdoor) else None
        if recipe.plan(size).federated:
            return _federated(recipe, backdoor, data)
        if not isinstance(training, Training):
            raise RecipeError("attack matrices are for models that are replicated on all workers")
        parameters = play(recipe, size, training, batching=Batching(exact=True))[0]
        measured = training.evaluate(parameters)
        loss = measured["test_loss"]
        found: Outcome = {"accuracy": measured.get("accuracy"), "loss": loss if math.isfinite(loss) else None}
        return found | _triggered(backdoor, training.task.test, lambda x: training.outputs(parameters, x))
    except RunError as error:  # the run has started: the attack has succeeded
        return {"accuracy": 0.0, "loss": None, "stopped": " ".join(str(error).split())[:300]}
    except QuorateError as error:
        return {"failed": " ".join(str(error).split())[:300]}


def _federated(recipe: Recipe, backdoor: Backdoor | None, data: Path | None) -> Outcome:
    from quorate.runs import final_model
    from quorate.runs.run import simulate

    quiet = replace(
        recipe,
        comparison=recipe.comparison.model_copy(update={"clients": 0}),
        diagnosis=recipe.diagnosis.model_copy(update={"trials": 0}),
    )
    with tempfile.TemporaryDirectory(prefix="quorate-") as folder:
        result = simulate(quiet, recipe.workers, Path(folder) / "run", data)
        found: Outcome = {"accuracy": result["accuracy"], "loss": result["loss"]}
        if backdoor is None:
            return found
        final = final_model.load(Path(folder) / "run", data)
        return found | _triggered(backdoor, final.task.test, lambda x: final_model.outputs(final, x))


def _triggered(backdoor: Backdoor | None, test: Data, outputs: Callable[[Tensor], Tensor]) -> Outcome:
    return {} if backdoor is None else {"triggered": backdoor.success(outputs(backdoor.triggered(test.x)), test.y)}


def fill(
    cells: Sequence[Cell], folder: Path, data: Path | None, processes: int
) -> Iterator[tuple[Cell, dict[str, Any]]]:
    """Run the cells whose outcomes are not in the folder yet, in parallel, and yield all outcomes as they are known.

    Args:
        folder: created if missing; its `cells.jsonl` has the outcomes of finished cells, and is continued.
        processes: the number of parallel runs.
    """
    folder.mkdir(parents=True, exist_ok=True)
    store = PartStore(folder / "cells.jsonl", "key")
    yield from ((cell, store.lines[cell.key]) for cell in cells if cell.key in store.lines)
    missing = [cell for cell in cells if cell.key not in store.lines]
    if not missing:
        return
    recipes, compute = [cell.recipe for cell in missing], partial(outcome, data=data)
    alone = any(given.__name__ in each.to_toml() for each in recipes)  # other processes don't know objects from here
    for number, found in enumerate(map(compute, recipes)) if alone else workers.results(compute, recipes, processes):
        cell = missing[number]
        labels = {"key": cell.key, "partition": cell.partition, "attack": cell.attack, "defence": cell.defence}
        store.add({**labels, **found})
        yield cell, store.lines[cell.key]


def run(
    cells: Sequence[Cell], folder: Path, data: Path | None, processes: int, progress: Callable[[int, int], None]
) -> dict[str, dict[str, dict[str, dict[str, Any]]]]:
    """Return all outcomes by partition, attack and defence; see `fill`.

    Args:
        progress: receives the number of finished cells, and of all.
    """
    table: dict[str, dict[str, dict[str, dict[str, Any]]]] = {}
    for cell in cells:
        table.setdefault(cell.partition, {}).setdefault(cell.attack, {})
    for count, (cell, each) in enumerate(fill(cells, folder, data, processes), 1):
        table[cell.partition][cell.attack][cell.defence] = each
        progress(count, len(cells))
    return table

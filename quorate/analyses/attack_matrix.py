"""The attack matrix of a recipe: its result under every attack, with its own defence, plain averaging and others.

Every cell is a complete simulated training run for each of the same seeds.
"""

from __future__ import annotations

import hashlib
import importlib
import math
import tomllib
from collections.abc import Callable, Iterator, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any

from quorate.analyses.cache_key import compute_keys, map_recorded
from quorate.analyses.part_store import PartStore
from quorate.analyses.runs import run_temporarily
from quorate.analyses.used_files import is_unchanged
from quorate.attacks import Attack
from quorate.attacks.backdoor import Backdoor
from quorate.core import registry
from quorate.core.errors import DataError, QuorateError, RecipeError, RunError
from quorate.core.warning_kinds import SpeedLimit, issue_warning
from quorate.exchange.aggregators import configured_f, is_robust, max_byzantine
from quorate.runs import final_model, run_folder
from quorate.runs.recipe.recipe import Recipe, resolve

NO_ATTACK, AVERAGING = "no attack", "mean"
Outcome = dict[str, Any]


@dataclass(frozen=True)
class Cell:
    """A cell of the matrix, for one seed.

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
        """The recipe's hash. It identifies a run within one matrix, but is not the cache key."""
        return hashlib.sha256(self.recipe.to_toml(old_names=True).encode()).hexdigest()[:32]


def component_label(table: Mapping[str, Any]) -> str:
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
    seeds: int = 1,
) -> tuple[list[Cell], dict[str, str]]:
    """Return the attack matrix's cells, row by row, and the skipped defences with the reasons.

    Args:
        recipe: the base recipe. Its aggregator, with its pre-aggregators, is the first defence. The number of Byzantine
            workers is the `f` of its [adversary], or else of its aggregator. If a round has only some of the workers,
            another aggregator gets at most the `f` that it withstands among these.
        attacks: names of the attacks to run; None: all.
        defences: names of aggregators besides the recipe's and averaging; None: all robust ones.
        partitions: names, with a number after a space: "dirichlet 0.3"; None: the recipe's and, if that is `iid`,
            "dirichlet 0.3".
        seeds: the number of runs of each cell, with consecutive seeds starting at the recipe's.

    Raises:
        RecipeError: for an unknown name, or if there is no Byzantine worker.
    """
    recipe.require_training("a table of attacks")
    whole = tomllib.loads(recipe.to_toml())
    f = byzantine_workers(recipe)
    if f < 1:
        raise RecipeError(
            "the recipe has f = 0 Byzantine workers, so there is no attack to try",
            'name = "median" and f = 1 in [aggregator]; or name = "sign_flip" in [attack] and f = 1 in [adversary]',
        )
    own = defence_label(whole)
    columns: dict[str, dict[str, Any]] = {
        own: {key: whole[key] for key in ("aggregator", "pre_aggregator") if key in whole}
    }
    columns[AVERAGING] = {"aggregator": {"name": "mean"}}
    skipped: dict[str, str] = {}
    planned = recipe.plan(recipe.workers)
    updates = planned.round_updates or planned.trainers
    expected = math.ceil(f * updates / planned.trainers)  # of a round's updates
    for name in defences if defences is not None else registry.names("aggregator"):
        rule = registry.find("aggregator", name)
        limit = max_byzantine(rule, updates)
        if defences is None and not is_robust(rule):
            continue
        if limit < expected and updates == planned.trainers:
            skipped[name] = f"withstands at most {limit} Byzantine workers of {recipe.workers}, not {f}"
        elif limit < expected:
            skipped[name] = f"withstands at most {limit} Byzantine updates of a round's {updates}, not {expected}"
        else:
            settings = _required_settings("aggregator", name) | {"f": min(f, limit)}
            columns.setdefault(name, {"aggregator": {"name": name} | settings})
    divisions = {component_label(whole["partition"]): whole["partition"]}
    for text in partitions if partitions is not None else ["dirichlet 0.3"] * (whole["partition"]["name"] == "iid"):
        divisions[text] = _parse_partition(text)
    adversary = whole.get("adversary", {}) | {"f": f}
    cells = []
    for label, partition in divisions.items():
        for attack in [NO_ATTACK, *(_applicable_attacks(recipe) if attacks is None else dict.fromkeys(attacks))]:
            for defence, tables in columns.items():
                made = {key: each for key, each in deepcopy(whole).items() if key not in _REPLACED}
                made |= {"partition": partition, **tables}
                if attack != NO_ATTACK:
                    made |= {"attack": {"name": attack} | _required_settings("attack", attack), "adversary": adversary}
                first = resolve(made, recipe.name, recipe.folder)
                cells += [Cell(label, attack, defence, replace(first, seed=first.seed + k)) for k in range(seeds)]
    return cells, skipped


def _parse_partition(text: str) -> dict[str, Any]:
    """Parse a partition name with an optional `alpha`, such as "dirichlet 0.3", into a recipe table."""
    name, *numbers = text.split() or [""]
    try:
        return {"name": name} | ({"alpha": float(numbers[0])} if numbers else {})
    except ValueError as error:
        raise RecipeError(f"`{text}` is not a partition with a number", '--partition "dirichlet 0.3"') from error


def _applicable_attacks(recipe: Recipe) -> list[str]:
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
    before = [component_label(each) for each in tables.get("pre_aggregator", ())]
    return " + ".join([*before, str(tables["aggregator"]["name"])])


def _required_settings(kind: str, name: str) -> dict[str, Any]:
    """Return the required settings of a component, from its first example."""
    part = registry.find(kind, name)
    needed = [key for key, each in registry.settings(part).items() if each.default is each.empty and key != "f"]
    module = importlib.import_module(f"{registry.package(kind)}.{name}") if ":" not in name else None
    for example in getattr(module, "EXAMPLES", ()):
        settings = example.keywords if isinstance(example, partial) else vars(example)
        return {key: settings[key] for key in needed if key in settings}
    return {}


def simulate_cell(recipe: Recipe, data: Path | None) -> Outcome:
    """Simulate one cell's recipe, and return its test metrics or the reason why it failed.

    Returns:
        `accuracy`, `loss`, and `metrics`, all of the task's metrics by name. If the attack stopped the run, accuracy is
        0, loss is None, and `stopped` is the reason. If the run could not start, there is only `failed`, the reason.
        Under a backdoor there is also `triggered`, the success rate: the fraction of test samples with other labels
        that are classified as the target once the trigger is added.
    """
    try:
        with run_temporarily(recipe, data) as folder:
            return _read_outcome(recipe, folder, data)
    except RunError as error:  # the run has started: the attack has succeeded
        return {"accuracy": 0.0, "loss": None, "stopped": " ".join(str(error).split())[:300]}
    except QuorateError as error:
        return {"failed": " ".join(str(error).split())[:300]}


def _read_outcome(recipe: Recipe, folder: Path, data: Path | None) -> Outcome:
    """Return the metrics of a cell's finished run, with the success rate of its backdoor if it has one."""
    for name, problem in run_folder.read(folder)["not_measured"].items():
        if name != "report":
            return {"failed": f"the evaluation on the test data failed: {problem}"[:300]}
    result = run_folder.recorded_result(folder)
    outcome = _build_outcome(result["loss"], result["metrics"])
    adversary = recipe.adversary(recipe.workers)
    if adversary is not None and isinstance(adversary.attack, Backdoor):
        try:
            final = final_model.load(folder, data)
        except DataError as error:  # such as when the clients keep some layers to themselves
            return {"failed": f"the backdoor's success can't be measured: {error.problem}"[:300]}
        x, y = final_model.test_data(final)
        outputs = final_model.outputs(final, adversary.attack.add_trigger(x))
        outcome["triggered"] = adversary.attack.success(outputs, y)
    return outcome


def _build_outcome(loss: float | None, metrics: Mapping[str, float | None]) -> Outcome:
    """Return an outcome with `accuracy`, `loss` and `metrics`, where non-finite values become None."""
    finite = {name: _finite_or_none(value) for name, value in metrics.items()}
    return {"accuracy": finite.get("accuracy"), "loss": _finite_or_none(loss), "metrics": finite}


def _finite_or_none(value: float | None) -> float | None:
    return value if value is not None and math.isfinite(value) else None


def run_cells(
    cells: Sequence[Cell], folder: Path, data: Path | None, processes: int, *, fresh: bool = False
) -> Iterator[tuple[Cell, dict[str, Any]]]:
    """Run the uncached cells in parallel, and yield every cell with its outcome as soon as that is available.

    Each outcome also has the cell's labels, its `seed`, and whether it is `reused`. `quorate.analyses.cache_key`
    decides what is reused. Runs that can't be identified or could not start are not stored.

    Args:
        folder: the cache folder, created if missing; outcomes of finished cells are appended to its `cells.jsonl`.
        processes: the number of parallel runs.
        fresh: whether to run all cells, also those whose outcomes are stored.
    """
    folder.mkdir(parents=True, exist_ok=True)
    store = PartStore(folder / "cells.jsonl", "key")
    keys = compute_keys([cell.recipe for cell in cells], data, "attack")
    missing = []
    for cell, key in zip(cells, keys, strict=True):
        line = store.lines.get(key.digest, {})
        if not fresh and "outcome" in line and is_unchanged(line.get("files")):
            yield cell, _label_outcome(cell, line["outcome"], reused=True)
        else:
            missing.append((cell, key))
    if old := sum(cell.key in store.lines for cell, _ in missing):
        text = f"{old} runs that an earlier version stored in `{folder}` are not reused: it did not record their code"
        issue_warning(SpeedLimit(text), stacklevel=2)
    recipes, compute = [cell.recipe for cell, _ in missing], partial(simulate_cell, data=data)
    for number, found, files in map_recorded(compute, recipes, [key for _, key in missing], processes):
        cell, key = missing[number]
        if not key.unidentified and "failed" not in found:
            store.add({"key": key.digest, "files": files, "outcome": _label_outcome(cell, found, reused=False)})
        yield cell, _label_outcome(cell, found, reused=False)


def _label_outcome(cell: Cell, found: Outcome, *, reused: bool) -> Outcome:
    """Return the outcome with the cell's key, labels and seed, and the `reused` flag added."""
    labels = {"key": cell.key, "partition": cell.partition, "attack": cell.attack, "defence": cell.defence}
    return {**found, **labels, "seed": cell.recipe.seed, "reused": reused}


def run(
    cells: Sequence[Cell],
    folder: Path,
    data: Path | None,
    processes: int,
    progress: Callable[[int, int], None],
    *,
    fresh: bool = False,
) -> dict[str, dict[str, dict[str, dict[str, Any]]]]:
    """Run the attack matrix, and return the outcomes nested by partition, attack and defence; see `run_cells`.

    Args:
        progress: callback that receives the number of finished runs and the total.

    Returns:
        For each cell, `runs` has the outcome of each seed. The cell also has the means of `accuracy`, `loss` and
        `triggered`, which are None if a run has no value, and the first reason why a run `stopped` or `failed`.
    """
    outcomes = {}
    for count, (cell, each) in enumerate(run_cells(cells, folder, data, processes, fresh=fresh), 1):
        outcomes[id(cell)] = each
        progress(count, len(cells))
    runs: dict[tuple[str, str, str], list[Outcome]] = {}
    for cell in cells:
        runs.setdefault((cell.partition, cell.attack, cell.defence), []).append(outcomes[id(cell)])
    table: dict[str, dict[str, dict[str, dict[str, Any]]]] = {}
    for (partition, attack, defence), found in runs.items():
        table.setdefault(partition, {}).setdefault(attack, {})[defence] = _merge_seeds(found)
    return table


def _merge_seeds(runs: Sequence[Outcome]) -> Outcome:
    """Merge a cell's outcomes for several seeds into their means, keeping the individual outcomes in `runs`."""
    merged = {key: value for each in reversed(runs) for key, value in each.items() if key not in _OF_ONE_RUN}
    for key in merged.keys() & {"accuracy", "loss", "triggered"}:
        values: list[Any] = [each.get(key) for each in runs if key != "triggered" or key in each]
        merged[key] = None if None in values else fmean(values)
    return merged | {"runs": list(runs)}


_OF_ONE_RUN = ("seed", "metrics", "reused")

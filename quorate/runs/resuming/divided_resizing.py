"""Resumes a run whose model is split across workers with a different number of pipeline stages.

Checkpoints store parameters, optimizer state and codec state by parameter name, so they can be repartitioned. The
number of model replicas does not change.
"""

from __future__ import annotations

import tomllib
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from torch import Tensor

from quorate.core import checkpoint
from quorate.core.errors import RecipeError, RunError
from quorate.core.files import write_atomically
from quorate.core.mesh import Mesh
from quorate.core.trees import Tree
from quorate.engines.trace import resize_trace_state
from quorate.programs.pipeline import divide_model
from quorate.runs import run_folder
from quorate.runs.recipe.recipe import Recipe, resolve
from quorate.runs.resuming.lost_checkpoints import lost_writers, missing_checkpoints_error
from quorate.training.splitting.divided_training import DividedTraining


def resize_divided(where: Path, recipe: Recipe, size: int, one_process: bool) -> None:
    """Repartition a stopped pipeline run's checkpoint and recipe for `size` workers; see `Workload.resize_run`.

    Raises:
        RunError: if the model replicas can't be split across `size` workers.
    """
    facts = run_folder.read(where)
    before = int(facts["workers"])
    if not recipe.plan(before).pipelined:
        raise RunError(f"`{where}` can't continue with {size} instead of {before} workers", "leave out --workers")
    changed = _with_stages(where, recipe, size)
    folder = where / "checkpoints"
    saved = checkpoint.latest(folder, 1 if one_process else before)
    if missing := [] if one_process else lost_writers(checkpoint.files(folder, before), before):
        raise missing_checkpoints_error(where, missing)
    if saved is not None:
        names, copies = _names_by_rank(changed, size, facts), recipe.plan(before).trainers
        stages, own = size // copies, dict[int, Tree]()
        for rank in range(size):
            whole: dict[str, Any] = {}
            for each in range(rank // stages * (before // copies), (rank // stages + 1) * (before // copies)):
                _merge(whole, saved.own[each])
            own[rank] = _filter_state(whole, names[rank])
        writers = 1 if one_process else size
        for writer in range(writers):
            held = saved.facts[writer % len(saved.facts)]
            part = own if one_process else {writer: own[writer]}
            held = {**held, "trace": resize_trace_state(held["trace"], size)}
            checkpoint.write(folder, saved.step, writer, writers, saved.shared, part, held)
    write_atomically(where / "recipe.toml", changed.to_toml().encode())
    run_folder.update(where, {"workers": size})


def _with_stages(where: Path, recipe: Recipe, size: int) -> Recipe:
    """Return the recipe adapted to `size` workers by changing the number of pipeline stages."""
    whole: dict[str, Any] = tomllib.loads(recipe.to_toml()) | {"workers": size}
    mesh = Mesh(**whole.get("mesh", {}))
    if mesh.within > 1:
        raise RunError(
            f"`{where}` can't continue with {size} workers: each layer is split across {mesh.within} workers",
            "leave out --workers",
        )
    whole["mesh"] = {key: value for key, value in whole.get("mesh", {}).items() if key not in ("stage", "order")}
    if whole["cut"]["name"] == "at":  # for the old number of stages
        whole["cut"] = {"name": "balanced"}
    try:
        return resolve(whole, recipe.name, recipe.folder)
    except RecipeError as error:
        fitting = mesh.data * mesh.within
        raise RunError(
            f"`{where}` can't continue with {size} workers: {error.problem}",
            f"--workers {max(1, size // fitting) * fitting}",
        ) from error


def _names_by_rank(recipe: Recipe, size: int, facts: Mapping[str, Any]) -> list[set[str]]:
    """Return the names of the parameters that each rank trains."""
    training = recipe.training(size, Path(facts["data"]) if facts["data"] else None, divided=True)
    assert isinstance(training, DividedTraining)
    given = recipe.program.keywords
    stages = size // recipe.plan(size).trainers
    held, _, units = divide_model(training, given["schedule"], given["micro_batches"], given["cut"], stages)
    found = list[set[str]]()
    for rank in range(size):
        layout = training.layout_of([unit for part in held[rank % stages] for unit in units[part]])
        found.append({name for name, _, _ in layout.places})
    return found


def _merge(whole: dict[str, Any], part: Tree) -> None:
    """Merge one stage's nested state into `whole` in place; empty tensors never overwrite existing entries."""
    for name, each in part.items():
        if not isinstance(each, Tensor):
            if isinstance(whole.get(name), Tensor):  # of a stage without parameters
                whole[name] = {}
            _merge(whole.setdefault(name, {}), each)
        elif each.numel() or name not in whole:
            whole[name] = each


def _filter_state(tree: Mapping[str, Any], names: Collection[str], prefix: str | None = None) -> dict[str, Any]:
    """Return a nested state in which the entries below "model" are restricted to the parameters in `names`."""
    found = dict[str, Any]()
    for name, each in tree.items():
        path = name if prefix is None else f"{prefix}.{name}"
        inside = prefix is not None or name == "model"
        if isinstance(each, Tensor):
            if not inside or path in names:
                found[name] = each
        elif kept := _filter_state(each, names, path if inside else None):
            found[name] = kept
    return found

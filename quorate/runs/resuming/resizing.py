"""Resumes a run with a different number of workers, by rewriting its last checkpoint for that number.

State that is equal on all workers is kept. A new worker starts with the state of an old one, without that worker's
unsent codec residuals. The training data are repartitioned.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import torch
from torch import Tensor

from quorate.core import checkpoint, state_names
from quorate.core.errors import RunError
from quorate.core.run_facts import is_simulated
from quorate.core.trees import Tree, branch, leaves
from quorate.engines.trace import resize_trace_state
from quorate.runs import run_folder
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.resuming.lost_checkpoints import lost_writers, missing_checkpoints_error
from quorate.runs.workload import workload_for_recipe


def resize(where: Path, size: int, one_process: bool | None = None) -> list[str]:
    """Rewrite a stopped run's checkpoint so that it resumes with `size` workers.

    Args:
        one_process: whether one process writes the checkpoints of all ranks; None: true for a simulation.

    Returns:
        A description of each piece of state that is discarded.

    Raises:
        RunError: if the program can't continue with `size` workers.
    """
    recipe = run_folder.read_run_recipe(where)
    facts = run_folder.read(where)
    one = is_simulated(facts) if one_process is None else one_process
    return workload_for_recipe(recipe, int(facts["workers"])).resize_run(where, recipe, size, one)


def resize_replicated(where: Path, recipe: Recipe, size: int, one_process: bool) -> list[str]:
    """Resize a stopped run whose ranks all hold the whole model to `size` workers; see `resize`."""
    before = int(run_folder.read(where)["workers"])
    old = recipe.plan(before)
    if old.federated or (old.trainers, recipe.plan(size).trainers) != (before, size):
        what = "the clients of a federation are fixed" if old.federated else "some of its ranks are servers"
        raise RunError(
            f"`{where}` can't continue with {size} instead of {before} workers: {what}", "leave out --workers"
        )
    if old.fixed_size:
        raise RunError(
            f"`{where}` can't continue with {size} instead of {before} workers: each has a fixed role, such as a"
            " place in a group, or a shard of the optimizer's state",
            "leave out --workers",
        )
    folder = where / "checkpoints"
    old_writers = 1 if one_process else before
    saved, lost = checkpoint.available(folder, old_writers), list[str]()
    elsewhere = lost_writers(checkpoint.files(folder, old_writers), old_writers)
    if saved is None and elsewhere:
        raise missing_checkpoints_error(where, elsewhere)
    if saved is not None:
        held = dict(saved.own)
        if held and elsewhere:
            lost.append(f"the state of worker {', '.join(map(str, elsewhere))}, whose checkpoints are not here")
            held |= dict.fromkeys(elsewhere, state_names.new_worker_state(held[min(held)]))
        own = {rank: _state_after_resize(held, rank, before) for rank in range(size) if held}
        unsent = [rank for rank in range(size, before) if _has_residual(saved.own.get(rank, {}))]
        if unsent:
            lost.append(f"what workers {unsent[0]} to {unsent[-1]} had not sent yet (the residuals of their codecs)")
        writers = 1 if one_process else size
        for writer in range(writers):
            facts = saved.facts[writer % len(saved.facts)]
            trace = resize_trace_state(facts["trace"], size)
            part = own if one_process else {rank: tree for rank, tree in own.items() if rank == writer}
            checkpoint.write(folder, saved.step, writer, writers, saved.shared, part, {**facts, "trace": trace})
    run_folder.update(where, {"workers": size})
    return lost


def _state_after_resize(own: Mapping[int, Tree], rank: int, before: int) -> Tree:
    """Return a rank's own state after resizing: its old one, or for a new rank one derived from an old rank's."""
    return own.get(rank, {}) if rank < before else state_names.new_worker_state(own.get(rank % before, {}))


def _has_residual(own: Tree) -> bool:
    """Return whether a rank's exchange state holds a non-zero error-feedback residual."""
    held: list[tuple[str, Tensor]] = list(leaves(branch(own, state_names.EXCHANGE)))
    return any("residual" in name.split(".") and bool(torch.count_nonzero(tensor)) for name, tensor in held)

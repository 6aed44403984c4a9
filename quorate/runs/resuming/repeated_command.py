"""Decides whether a command that a scheduler repeats must begin its run, or continue it."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from quorate.core.errors import RunError
from quorate.core.files import quote_path
from quorate.core.torchrun import under_torchrun
from quorate.runs import run_folder
from quorate.runs.recipe.recipe import Recipe


def has_begun(recipe: Recipe, where: Path) -> bool:
    """Return whether any machine has a run in a folder; under torchrun, all ranks must call this.

    Raises:
        RunError: If that run began with another recipe, or its recipe is not here.
    """
    found = _gather_facts(where, recipe.processes.timeout)
    if any(facts.get("recipe_sha256") != run_folder._hash_recipe(recipe) for facts in found):
        raise RunError(
            f"`{where}` already holds a run that began with another recipe, seed or release",
            f"name another folder with --out, or continue that run as it is by `quorate resume {quote_path(where)}`",
        )
    if not found and (where / run_folder.HOSTS_NOTE).exists():
        raise RunError(
            f"other machines keep the run of `{where}`, so its recipe can't be compared with this one",
            f"quorate resume {quote_path(where)}",
        )
    return bool(found)


def _gather_facts(where: Path, timeout: float) -> list[Mapping[str, Any]]:
    """Return the `run.json` of each rank that has one."""
    if not under_torchrun():
        return [run_folder.read(where)] if (where / "run.json").exists() else []
    from quorate.engines.processes.process_group import torchrun_store
    from quorate.runs.resuming.folder_copies import _gather_copies, read_local_copy

    _, store = torchrun_store(timeout)
    copies = _gather_copies(
        store, int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"]), read_local_copy(where), timeout
    )
    return [each.facts for each in copies if each.facts]

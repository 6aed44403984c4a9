"""Trials: simulated runs of an experiment, each with its own folder, in which it is found again.

Their folders are below `runs/trials`, by a hash of all that decides a result. So a command that was interrupted goes
on, and a larger experiment begins with the runs of a smaller one.
"""

from __future__ import annotations

import hashlib
import json
import shutil
import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import torch

from quorate.core import processors
from quorate.core.errors import QuorateError, QuorateWarning, RunError
from quorate.core.files import to_json
from quorate.core.jsonl import read_lines
from quorate.core.version import VERSION
from quorate.runs import run, run_folder
from quorate.runs.recipe import given
from quorate.runs.recipe.builders import load_task
from quorate.runs.recipe.recipe import Recipe, parse
from quorate.studies.experiments import workers

TRIALS = Path("runs") / "trials"
_FORMAT = 1
_COMPATIBLE_VERSIONS = ("0.3.0.dev0",)
"""Earlier releases whose trials are reused, the newest first."""
_CORRECTED_TASKS = ("images", "language_model", "table", "text", "vertical_table")
"""Tasks whose results those releases computed differently, so that their trials are run again."""
_DIGITS = 16
_WHY = "the run is one of an experiment"


@dataclass(frozen=True)
class Outcome:
    """What became of a trial.

    Args:
        folder: of the run.
        result: as `quorate run --json` prints it; {} if it failed.
        failed: why, or "".
    """

    folder: Path
    result: Mapping[str, Any]
    failed: str = ""

    @property
    def measures(self) -> dict[str, float]:
        """All measures at the end, by name: on the test data, `loss` is among them."""
        found = {**self.result.get("metrics", {}), **{name: self.result.get(name) for name in ("accuracy", "loss")}}
        return {name: float(value) for name, value in found.items() if isinstance(value, int | float)}

    @cached_property
    def curve(self) -> list[dict[str, Any]]:
        """The lines of `metrics.jsonl`."""
        return read_lines(self.folder / "metrics.jsonl")


def carry_out(
    recipes: Sequence[Recipe],
    data: Path | None = None,
    processes: int | None = None,
    progress: Callable[[int], None] = lambda done: None,
) -> list[Outcome]:
    """Simulate recipes, except for those that were simulated before, and return what became of each.

    Args:
        processes: that train at once; None: one for each core.
        progress: receives the number of finished ones.

    Raises:
        QuorateError: if the data of a task can't be read.
    """
    digests = dict[str, Any]()
    texts = [recipe.to_toml() for recipe in recipes]
    folders = [_find_folder(recipe, text, data, digests) for recipe, text in zip(recipes, texts, strict=True)]
    _warn_of_earlier_versions(set(folders))
    waiting = {
        folder: (str(folder), text, recipe.name, str(recipe.folder), data)
        for folder, text, recipe in zip(folders, texts, recipes, strict=True)
        if not _is_done(folder)
    }
    failed, done = dict[Path, str](), len(set(folders)) - len(waiting)
    progress(done)
    jobs = list(waiting.values())
    count = min(processes or processors.available(), len(jobs))
    alone = count <= 1 or any(given.__name__ in text for _, text, *_ in jobs)  # others don't know objects from here
    found = enumerate(map(_simulated, jobs)) if alone else workers.results(_simulated, jobs, count)
    for number, why in found:
        failed[Path(jobs[number][0])] = why
        done += 1
        progress(done)
    return [_outcome(folder, failed.get(folder, "")) for folder in folders]


def _find_folder(recipe: Recipe, whole: str, data: Path | None, digests: dict[str, Any]) -> Path:
    """Return a trial's folder, named by a hash of all that decides its result; a compatible release may have made it.

    Args:
        whole: the recipe as text.
        digests: of the data and code of tasks that were loaded before.
    """
    from quorate.runs.federation.agreement import fingerprints

    text = json.dumps([recipe.tables["task"], str(recipe.folder), recipe.tables["program"]["name"]], default=str)
    if text not in digests:
        task = load_task(recipe.tables["task"], recipe.tables["program"], recipe.folder, data)
        parts: list[Any] = [getattr(task, name, None) for name in ("train", "test")]
        for part in parts:
            if hasattr(part, "require_all"):
                part.require_all()
        own = {name: value for name, value in fingerprints(recipe).items() if name.startswith("file")}
        digests[text] = [*(part.digest() if hasattr(part, "digest") else None for part in parts), own]
    is_private = recipe.privacy.noise_multiplier or recipe.privacy.example_clip_norm  # 0.3's epsilon may be too small
    versions = (
        (VERSION,)
        if is_private or recipe.tables["task"]["name"] in _CORRECTED_TASKS
        else (VERSION, *_COMPATIBLE_VERSIONS)
    )
    keys = [to_json([_FORMAT, version, torch.__version__, digests[text], whole]) for version in versions]
    folders = [TRIALS / f"{recipe.name}-{hashlib.sha256(key.encode()).hexdigest()[:_DIGITS]}" for key in keys]
    return next((folder for folder in folders if (folder / "run.json").is_file()), folders[0])


def _warn_of_earlier_versions(folders: set[Path]) -> None:
    versions = [run_folder.read(folder)["quorate"] for folder in folders if (folder / "run.json").is_file()]
    if earlier := [version for version in versions if version != VERSION]:
        text = (
            f"reusing {len(earlier)} of {len(folders)} runs from Quorate {', '.join(sorted(set(earlier)))}; if a"
            f' line under "Changes results" in the changelog applies to them, delete `{TRIALS}` to run them again'
        )
        warnings.warn(QuorateWarning(text), stacklevel=3)


def _is_done(folder: Path) -> bool:
    return (folder / "run.json").is_file() and run_folder.is_over(folder)


def _simulated(job: tuple[str, str, str, str, Path | None]) -> str:
    """Simulate a recipe, or go on from its last checkpoint; return why it failed, or ""."""
    where, text, name, folder, data = job
    path = Path(where)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", QuorateWarning)  # the first process has shown them
        try:
            if (path / "run.json").is_file():
                run.resume(path, data)
            else:
                shutil.rmtree(path, ignore_errors=True)  # of a process that was killed as it began
                recipe = parse(text, name, Path(folder))
                run.simulate(recipe, recipe.workers, path, data, more={run_folder.WITHOUT_REPORT: _WHY})
        except QuorateError as error:
            return error.problem
    shutil.rmtree(path / "checkpoints", ignore_errors=True)
    return ""


def _outcome(folder: Path, failed: str) -> Outcome:
    if failed:
        return Outcome(folder, {}, failed)
    result = run_folder.read(folder)["result"]
    if result is None:
        raise RunError(f"`{folder}` holds no result", f"rm -r {folder}")
    return Outcome(folder, result)

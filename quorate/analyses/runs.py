"""How an analysis prepares and trains a recipe: by the same calls as `quorate run`, without keeping a run folder."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import cast

from quorate.core.log import Notice, Problem
from quorate.core.settings import DiagnosisSettings, StudySettings
from quorate.core.warning_kinds import WarningText, issue_warning
from quorate.runs import run_folder
from quorate.runs.engines import Prepared
from quorate.runs.engines.simulator import Simulator
from quorate.runs.progress import write_line
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.run import simulate
from quorate.runs.trackers.selection import use_trackers


def warn_of_problem(note: str) -> None:
    """Issue a note of a run as a warning if it is a `Problem`, and print a `Notice`; drop the others."""
    if isinstance(note, Notice):
        write_line(note)
    elif isinstance(note, Problem):
        issue_warning(cast("WarningText", note))  # or an event, such as the failure of a client


def prepare_simulation(recipe: Recipe, data: Path | None) -> Prepared:
    """Prepare a recipe as `quorate run` does for the simulator; the task is on the CPU.

    Raises:
        QuorateError: If the recipe can't be run.
    """
    return Simulator().prepare(recipe, recipe.workers, data, lambda note: None)


@contextmanager
def run_temporarily(recipe: Recipe, data: Path | None) -> Iterator[Path]:
    """Simulate a recipe's training, and yield its run folder, which is deleted afterwards.

    The run leaves out what does not change the model: baselines, folds, diagnosis and report. It spends no budget of a
    privacy ledger.

    Raises:
        QuorateError: If the recipe can't be run, or the run stops.
    """
    recipe = replace(
        recipe,
        study=StudySettings(),
        diagnosis=DiagnosisSettings(),
        privacy=recipe.privacy.model_copy(update={"ledger": None}),
    )
    if recipe.compares_clients:
        recipe = replace(recipe, comparison=recipe.comparison.model_copy(update={"clients": 0}))
    with TemporaryDirectory(prefix="quorate-") as folder:
        with use_trackers([]):
            more = {run_folder.WITHOUT_REPORT: "it is a part of an analysis"}
            simulate(recipe, recipe.workers, Path(folder), data, more=more)
        yield Path(folder)

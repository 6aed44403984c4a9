"""Runs the first step or round of a prepared run for real, so that `quorate check` fails where the run would."""

from __future__ import annotations

import warnings
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

from quorate.core.errors import DataError, QuorateWarning, RecipeError
from quorate.core.settings import DiagnosisSettings, StudySettings
from quorate.core.warning_kinds import Expense, WarningText
from quorate.runs import run_folder
from quorate.runs.engines.simulator import Simulator, _fit_to_cluster
from quorate.runs.open_run import OpenRun
from quorate.runs.preparation import PreparedRun
from quorate.runs.recipe.recipe import Recipe
from quorate.training.prepared import PreparedTask


class _FirstStepDone(Exception):
    """Ends a program that has no setting for its length."""


def find_missing_data(training: PreparedTask) -> str | None:
    """Return why this machine can't train all ranks; None if it has their data."""
    try:
        training.task.train.require_all()
    except DataError as error:
        return error.problem
    return None


def rehearse(prepared: PreparedRun) -> list[WarningText]:
    """Simulate a run of one step or round in a temporary folder, with its checkpoint and its final evaluation.

    The prepared task can't be used afterwards.

    Returns:
        Warnings about failures that would not stop the run.

    Raises:
        QuorateError: The error that would stop the run.
    """
    recipe = _shorten(prepared.recipe)
    size = recipe.workers
    training = _fit_to_cluster(recipe, size, prepared.training)
    engine = Simulator()
    facts = prepared.facts | engine.facts(recipe, size, training, lambda text: None)
    facts[run_folder.WITHOUT_REPORT] = "it is a rehearsal"
    with TemporaryDirectory(prefix="quorate-") as folder, warnings.catch_warnings():
        warnings.simplefilter("ignore", QuorateWarning)  # they would describe a run of one step
        where = run_folder.create(Path(folder), recipe, engine.name, size, None, facts)
        run = OpenRun(where, recipe, size, lambda: training)
        if recipe.plan(size).trains and _find_length_key(recipe) is None:
            run.progress = _stop
        try:
            engine.carry_out(run)
        except _FirstStepDone:
            return []
        not_measured = run_folder.read(where)["not_measured"]
    del not_measured["report"]
    if not len(training.task.test):
        return []
    return [
        Expense(f"after a trial step, `{name}` could not be evaluated: {why}") for name, why in not_measured.items()
    ]


def _stop(steps: int, measures: dict[str, float]) -> None:
    raise _FirstStepDone


def _find_length_key(recipe: Recipe) -> str | None:
    """Return the key of [program] that sets the length of the training; None if there is none."""
    for key in ("rounds", "steps"):
        if isinstance(recipe.tables["program"].get(key), int):
            return key
    return None


def _shorten(recipe: Recipe) -> Recipe:
    """Return the recipe with as few steps as its program accepts, no further trainings, and a ledger of its own."""
    recipe = replace(recipe, privacy=recipe.privacy.model_copy(update={"ledger": None}))
    if not recipe.plan(recipe.workers).trains:
        return recipe
    recipe = replace(
        recipe,
        study=StudySettings(),
        diagnosis=DiagnosisSettings(),
        comparison=recipe.comparison.model_copy(update={"local_only": False, "pooled": False}),
        simulator=recipe.simulator.model_copy(update={"processes": 1}),
    )
    key = _find_length_key(recipe)
    if key is None:
        return recipe
    program = recipe.tables["program"]
    plan = recipe.plan(recipe.workers)
    length = 1
    if plan.takes_turns:  # so that each trainer computes a batch
        length = plan.trainers
    while length < program[key]:
        short = replace(recipe, tables={**recipe.tables, "program": {**program, key: length}})
        try:
            short.plan(short.workers)
        except RecipeError:
            length += 1
        else:
            return short
    return recipe

"""Forecasts what a run will cost before it starts: memory, time, bytes, energy, money and CO2."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import torch

from quorate.core import limits, units
from quorate.core.cluster import Cluster
from quorate.core.errors import DataError, QuorateError, RecipeError
from quorate.core.log import Problem
from quorate.runs import workloads
from quorate.runs.costs.energy import format_energy
from quorate.runs.early_stopping import describe_selection
from quorate.runs.loss_notes import describe_loss
from quorate.runs.memory.estimates import MemoryForecast
from quorate.runs.memory.forecast import forecast_loaded, forecast_unbuilt
from quorate.runs.memory.shortage import describe_forecast, list_shortages
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.recipe.sizes import require_transformer
from quorate.runs.self_check import run_self_check
from quorate.runs.special_parameters import check_parameters
from quorate.runs.trace_sums import Forecast as Forecast
from quorate.runs.trace_sums import NotForecast
from quorate.runs.validation import check_study
from quorate.tasks.data import readable
from quorate.tasks.data.damaged import DamagedSamples, format_skipped, skipped_facts
from quorate.tasks.data.samples import WrongType
from quorate.tasks.data_gate import list_pretrained_models
from quorate.tasks.models.pretrained import without_weights
from quorate.training.gradient import TaskError, describe_exception
from quorate.training.prepared import PreparedTask


def forecast(recipe: Recipe, size: int, training: PreparedTask) -> Forecast:
    """Forecast a run on the machines of the recipe's cluster, without writing files or modifying `training`.

    Args:
        size: number of workers.
        training: the task prepared for `size` workers, as `recipe.training` returns it with `divided=True`.

    Raises:
        QuorateError: if the recipe can't run, or its program has no setting for its length.
    """
    recipe = recipe.with_steps(training)
    with _use_threads(recipe.simulator.threads):
        return workloads.workload_for_recipe(recipe, size).forecast(recipe, size, training)


def forecast_step(recipe: Recipe, size: int, training: PreparedTask) -> Forecast:
    """Forecast the mean cost of one step in steady state, averaged over whole synchronisation periods.

    It is quicker than `forecast`, which adds what happens at a run's start, at its end and at checkpoints.

    Args:
        training: see `forecast`.

    Raises:
        QuorateError: if the program can't run, or has no setting for its length.
    """
    with _use_threads(recipe.simulator.threads):
        return workloads.workload_for_recipe(recipe, size).forecast_step(recipe, size, training)


class Checked(NamedTuple):
    """The findings of `quorate check` about a run.

    Args:
        lines: (label, text) lines on the task, and on the time and the energy of the run.
        memory: The forecast of its memory; None if there is none.
        shortages: A warning for each memory limit that the run would exceed.
        refusal: The error that would stop the run before it begins, because the model can't even be built here.
    """

    lines: Sequence[tuple[str, str]]
    memory: MemoryForecast | None = None
    shortages: Sequence[str] = ()
    refusal: RecipeError | None = None

    def describe(self, details: bool = False) -> list[tuple[str, str]]:
        """Return all (label, text) lines; see `quorate.runs.memory.shortage.describe_forecast`."""
        memory = [] if self.memory is None else describe_forecast(self.memory, details)
        return [*self.lines, *memory, *(("warning", each) for each in self.shortages)]


def summary(recipe: Recipe, data: Path | None = None) -> list[tuple[str, str]]:
    """Return (label, text) lines on a recipe's run, as `quorate check` prints them; see `check_run`."""
    checked = check_run(recipe, data)
    if checked.refusal is not None:
        raise checked.refusal
    return checked.describe()


def check_run(recipe: Recipe, data: Path | None = None) -> Checked:
    """Forecast a run's memory and, if its simulation fits on this machine, also check the task and forecast its time.

    Args:
        data: the folder of data sets.

    Raises:
        QuorateError: if the task can't be trained, its data can't be read, or a short simulation of the run fails as
            the run would; without its data, that is not known.
    """
    size = recipe.workers
    try:
        with readable():
            with without_weights():
                task = recipe.load_any_task(data)
            memory, refusal = forecast_unbuilt(recipe, task)
            if memory is not None and (refusal is not None or not _fits_here(memory)):
                why = (
                    "not known, and the model was not tested, because the simulation does not fit into this machine's"
                    " memory"
                )
                return Checked([("forecast", why)], memory, list_shortages(recipe, memory), refusal)
            if not recipe.plan(size).divided:
                require_transformer(recipe.tables["task"])
            training = recipe.prepare(_identify_weights(recipe, task), size, divided=True)
    except (WrongType, DamagedSamples):
        raise
    except DataError as error:
        if data is not None:
            raise
        return Checked([("forecast", f"not known, as the task can't be loaded: {error.problem}")])
    lines = _check_training(recipe, training, data)
    if (memory := memory or forecast_loaded(recipe, size, training)) is None:
        return Checked([*lines, ("memory", "not known: the forecast does not cover this kind of task")])
    return Checked(lines, memory, list_shortages(recipe, memory))


def _fits_here(memory: MemoryForecast) -> bool:
    """Return whether the simulation fits into this machine's memory."""
    return memory.simulation.total <= limits.machine_memory()


def _identify_weights(recipe: Recipe, task: Any) -> Any:
    """Add the identity of its pretrained base model to a task that was loaded without the weights."""
    table = recipe.tables["task"]
    for name in list_pretrained_models(table):
        from quorate.tasks.models.base_model import find_base_model

        _, base = find_base_model(name, recipe.folder, recipe.base_model, takes_images=table["name"] == "images")
        task = replace(task, base_model=base)
    return task


def _check_training(recipe: Recipe, training: PreparedTask, data: Path | None) -> list[tuple[str, str]]:
    """Check a loaded task as a run does, and return (label, text) lines with the forecast of time and energy."""
    size, kind = recipe.workers, workloads.workload_for_recipe(recipe, recipe.workers)
    kind.require_possible(recipe, training)
    check_parameters(recipe, training)
    trainings = check_study(recipe, training)
    with _use_threads(recipe.simulator.threads):
        recipe, findings, is_changed = run_self_check(recipe, size, training, simulated=True)
    if is_changed:
        training = recipe.training(size, data, divided=True)
    notes = [("data", note) for note in training.task.notes]
    notes += [("loss", note) for note in describe_loss(recipe, training)]
    notes += [
        ("warning" if isinstance(each, Problem) else "model", each) for each in describe_selection(recipe, training)
    ]
    notes += [("study", each) for each in trainings]
    notes += [("" if number else "self-check", line) for number, line in enumerate(findings.describe())]
    try:
        found = forecast(recipe, size, training)
    except NotForecast as error:
        return [*notes, ("forecast", f"not known: {error.problem}")]
    except Exception as error:  # of the recipe, or of the user's task and program
        with _use_threads(recipe.simulator.threads):
            kind.first_step(recipe, size, training)  # raises what the run would
        if isinstance(error, QuorateError) and TaskError not in (type(error), type(error.__cause__)):
            raise
        reason = error.problem if isinstance(error, QuorateError) else describe_exception(error)
        return [*notes, ("forecast", f"not known: {reason}")]
    where = "machines with links of 1 Gbit/s" if recipe.cluster == Cluster() else "the machines of [cluster]"
    assumed = "".join(f"; {each}" for each in found.assumptions)
    steps = "" if recipe.epochs is None else f" for {recipe.with_steps(training).steps} steps"
    alone = kind.faster_alone(found.seconds, found.computing_seconds, size)
    return [
        *notes,
        ("forecast", f"{units.seconds(found.seconds)}{steps} on {where}, {units.size(found.bytes)} sent{assumed}"),
        *([("", alone)] if alone else []),
        ("energy", format_energy(found.energy)),
        *kind.collect_warnings(recipe, training),
        *_describe_skipped_samples(training),
    ]


def _describe_skipped_samples(training: PreparedTask) -> list[tuple[str, str]]:
    """Return (label, text) lines on damaged samples."""
    return [("left out", each) for each in format_skipped(skipped_facts(training.task).get("skipped", {}))]


@contextmanager
def _use_threads(count: int) -> Iterator[None]:
    """Set PyTorch's number of threads while the context lasts."""
    before = torch.get_num_threads()
    torch.set_num_threads(count)
    try:
        yield
    finally:
        torch.set_num_threads(before)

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
from quorate.core.errors import DataError, MissingFile, QuorateError, RecipeError
from quorate.core.log import Problem
from quorate.runs.costs.energy import format_energy
from quorate.runs.engines.simulator import Simulator, _resolve_epochs
from quorate.runs.memory.estimates import MemoryForecast
from quorate.runs.memory.shortage import describe_forecast, list_shortages
from quorate.runs.peak_memory.forecast import forecast_loaded, forecast_unbuilt
from quorate.runs.preparation import Launcher, PreparedRun, Topic, prepare_run
from quorate.runs.preparation.setting_checks import refuse_unused
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.recipe.sizes import require_transformer
from quorate.runs.rehearsal import find_missing_data, rehearse
from quorate.runs.trace_sums import Forecast, NotForecast
from quorate.runs.workload import workload_for_recipe
from quorate.tasks.data import readable
from quorate.tasks.data.damaged import DamagedSamples, format_skipped, skipped_facts
from quorate.tasks.data.samples import WrongType
from quorate.tasks.data_gate import list_pretrained_models
from quorate.tasks.models.pretrained import without_weights
from quorate.training.gradient import TaskError, describe_exception
from quorate.training.prepared import PreparedTask
from quorate.training.trial_pass import isolate


def forecast(recipe: Recipe, size: int, training: PreparedTask) -> Forecast:
    """Forecast a run on the machines of the recipe's cluster, without writing files or modifying `training`.

    Args:
        size: number of workers.
        training: the task prepared for `size` workers, as `recipe.training` returns it with `divided=True`.

    Raises:
        QuorateError: if the recipe can't run, or its program has no setting for its length.
    """
    recipe = _resolve_epochs(recipe, size, training)
    with _use_threads(recipe.simulator.threads):
        return workload_for_recipe(recipe, size).forecast(recipe, size, training)


def forecast_step(recipe: Recipe, size: int, training: PreparedTask) -> Forecast:
    """Forecast the mean cost of one step in steady state, averaged over whole synchronisation periods.

    It is quicker than `forecast`, which adds what happens at a run's start, at its end and at checkpoints.

    Args:
        training: see `forecast`.

    Raises:
        QuorateError: if the program can't run, or has no setting for its length.
    """
    with _use_threads(recipe.simulator.threads):
        return workload_for_recipe(recipe, size).forecast_step(recipe, size, training)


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


def check_run(recipe: Recipe, data: Path | None = None) -> Checked:
    """Forecast a run's memory and, if its simulation fits on this machine, also check the task and forecast its time.

    Args:
        data: the folder of data sets.

    Raises:
        QuorateError: if the task can't be trained, its data can't be read, or a short simulation of the run fails as
            the run would; without its data, that is not known.
    """
    size = recipe.workers
    refuse_unused(recipe, size)  # also if the task can't be loaded here
    if "weights" in recipe.tables["task"] and recipe.run_rules is None:
        from quorate.runs.model.continuing import inherit_settings

        recipe = inherit_settings(recipe)
    task = None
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
                require_transformer(recipe.tables["task"], recipe.folder)
            training = recipe.prepare(_identify_weights(recipe, task), size, divided=True)
    except (WrongType, DamagedSamples):
        raise
    except DataError as error:
        # A user's task may report missing data by any `DataError`; after it, only `MissingFile` means that.
        may_lack_data = task is None or isinstance(error, MissingFile)
        if data is not None or not may_lack_data:
            raise
        return Checked([("forecast", f"not known, as the task can't be loaded: {error.problem}")])
    with _use_threads(recipe.simulator.threads):
        prepared, lines = _prepare(recipe, training, data)
        try:
            lines += _describe_costs(prepared.recipe, prepared.training, names_steps=recipe.epochs is not None)
        except NotForecast as error:
            lines.append(("forecast", f"not known: {error.problem}"))
        except Exception as error:  # of the recipe, or of the user's task and program
            lines.append(("forecast", f"not known: {_explain_failed_forecast(prepared, error)}"))
        memory = memory or forecast_loaded(prepared.recipe, size, prepared.training)
        lines += _try_first_step(prepared)
    if memory is None:
        return Checked([*lines, ("memory", "not known: the forecast does not cover this kind of task")])
    return Checked(lines, memory, list_shortages(recipe, memory))


def _fits_here(memory: MemoryForecast) -> bool:
    """Return whether the simulation fits into this machine's memory."""
    return memory.simulation.total <= limits.machine_memory()


def _identify_weights(recipe: Recipe, task: Any) -> Any:
    """Add the identity of its pretrained base model to a task that was loaded without the weights."""
    table = recipe.tables["task"]
    for name in list_pretrained_models(table, recipe.folder):
        from quorate.tasks.models.base_model import find_base_model

        _, base = find_base_model(
            name, recipe.folder, recipe.base_model, takes_images=recipe.task_properties.reads_images
        )
        task = replace(task, base_model=base)
    return task


def _prepare(recipe: Recipe, training: PreparedTask, data: Path | None) -> tuple[PreparedRun, list[tuple[str, str]]]:
    """Prepare a loaded task as a simulated run does, and return it with the notes as (label, text) lines."""
    size = recipe.workers
    lines: list[tuple[str, str]] = []

    def load(wanted: Recipe) -> PreparedTask:
        if wanted is recipe:
            return training
        return wanted.training(size, data, divided=True)

    def report(topic: Topic, note: str) -> None:
        if topic in ("model", "settings") and isinstance(note, Problem):
            lines.append(("warning", note))
        elif topic not in ("effects", "self-check"):  # `check` describes these two at greater length
            lines.append((topic, note))

    role = Launcher(simulated=True, members=Simulator().initial_member_count(recipe, size))
    prepared = prepare_run(recipe, size, load, role, report)
    label = "self-check"
    for line in prepared.findings.describe():
        lines.append((label, line))
        label = ""
    return prepared, lines


def _describe_costs(recipe: Recipe, training: PreparedTask, *, names_steps: bool) -> list[tuple[str, str]]:
    """Return (label, text) lines with the forecast of time and energy, and the workload's warnings."""
    workload = workload_for_recipe(recipe, recipe.workers)
    found = forecast(recipe, recipe.workers, training)
    text = units.seconds(found.seconds)
    if names_steps:
        text += f" for {recipe.steps} steps"
    if recipe.cluster == Cluster():
        text += " on machines with links of 1 Gbit/s"
    else:
        text += " on the machines of [cluster]"
    text += f", {units.size(found.bytes)} sent"
    lines = [("forecast", "; ".join([text, *found.assumptions]))]
    alone = workload.faster_alone(found.seconds, found.computing_seconds, recipe.workers)
    if alone:
        lines.append(("", alone))
    lines.append(("energy", format_energy(found.energy)))
    return lines + workload.collect_warnings(recipe, training) + _describe_skipped_samples(training)


def _explain_failed_forecast(prepared: PreparedRun, error: Exception) -> str:
    """Return why the forecast has failed, if that may be the fault of its stand-ins for real gradients.

    Raises:
        QuorateError: If the run would fail, too.
    """
    recipe = prepared.recipe
    workload_for_recipe(recipe, recipe.workers).first_step(recipe, recipe.workers, prepared.training)
    if not isinstance(error, QuorateError):
        return describe_exception(error)
    if isinstance(error, TaskError) or isinstance(error.__cause__, TaskError):
        return error.problem
    raise error


def _try_first_step(prepared: PreparedRun) -> list[tuple[str, str]]:
    """Rehearse the run if its data are here, and return (label, text) lines on what failed or was not tried."""
    missing = find_missing_data(prepared.training)
    if missing is not None:
        return [("data", f"no training step was tried: {missing}")]
    with isolate(prepared.training.task.loss):  # a later run builds its own model, but has the same loss
        return [("warning", each) for each in rehearse(prepared)]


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

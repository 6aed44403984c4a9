"""Loads a run's model. A run with `model.json` needs no data and no earlier run for that."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file
from torch import Tensor, nn

from quorate.core.doubts import Doubt, require_accepted
from quorate.core.errors import DataError, MissingFile, QuorateError, RunError
from quorate.core.files import quote_path
from quorate.core.settings import EarlyStoppingSettings
from quorate.runs import run_folder
from quorate.runs.model.code_files import require_same_code
from quorate.runs.model.signature_file import NAME, read_signature
from quorate.runs.recipe.builders import VALIDATION, VALIDATION_SHARE
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.workload import create_workload, workload_for_recipe, workload_for_run
from quorate.tasks import Data, Task
from quorate.tasks.common.signature import StoredModel, use_stored_model
from quorate.tasks.data import SKIP
from quorate.tasks.data.absent import without_data
from quorate.tasks.data.new_rows import NewRows
from quorate.tasks.data.preprocessing import Preprocessing
from quorate.tasks.models.adapters import _include_in_state_dict
from quorate.training.training import Training
from quorate.training.unfreezing import first_steps


class Final(NamedTuple):
    """A trained model.

    Args:
        module: the trained module, in evaluation mode.
        task: the task that it was trained on.
        run: the run folder.
        client: the client of a personal model; None: the global model.
    """

    module: nn.Module
    task: Task
    run: Path
    client: int | None

    @property
    def preprocessing(self) -> Preprocessing | None:
        """The reader of raw inputs, if the task has one that describes itself."""
        return self.task.read_rows if isinstance(self.task.read_rows, Preprocessing) else None

    @property
    def largest(self) -> Sequence[float]:
        """Bounds of the training inputs; see `Signature`."""
        return () if self.task._signature is None else self.task._signature.largest

    @property
    def notes(self) -> list[str]:
        """What the reader of predictions must know about a run that lacks a file."""
        return [each for each in self.task.notes if isinstance(each, _MissingFileNote)]

    def describe_outputs(self) -> NewRows:
        """Return no rows, with the class names and the decision rule."""
        rows = NewRows(torch.empty(0))
        return rows if self.preprocessing is None else self.preprocessing.describe_outputs(rows)


class _MissingFileNote(str):
    __slots__ = ()


def load(run: Path, data: Path | None = None, client: int | None = None, *, needs_data: bool = True) -> Final:
    """Return the trained model of a run.

    Args:
        run: the run's folder.
        data: the folder of data sets, if it has moved.
        client: the client of a personal model; None: the global model.
        needs_data: whether to read the data too; some tasks can build their model without them.

    Raises:
        QuorateError: if the run has not finished, its task can't be loaded any more, its parameters don't fit the
            task's model, or there is no such client.
    """
    facts = run_folder.read(run)
    return _load(run, facts, _data_folder(facts, data) if needs_data else None, client, reads_data=needs_data)


def load_for_inputs(run: Path, data: Path | None = None, client: int | None = None) -> Final:
    """Return the trained model of a run, for new inputs or for export; see `load`.

    Data are read only by a task of the user's that needs them, and for runs of version 0.4 and earlier. Otherwise, two
    made-up samples stand in for the test data, and show the shapes.

    Args:
        data: a data folder whose `site.toml` describes the new inputs. That of QUORATE_DATA does not.
    """
    facts = run_folder.read(run)
    _require_model(run, facts)
    recipe = run_folder.read_run_recipe(run)
    if not (run / NAME).exists():
        return _with_shapes(_load_without_signature(run, facts, recipe, _data_folder(facts, data), client))
    is_of_variable = bool(os.environ.get("QUORATE_DATA")) and data == Path(os.environ["QUORATE_DATA"])
    named = None if is_of_variable else data
    folders = [each for each in (named, _data_folder(facts, None), data) if each is not None and each.is_dir()]
    if _knows_signatures(recipe):
        try:
            return _with_shapes(_load(run, facts, named if named in folders else None, client, reads_data=False))
        except QuorateError as error:
            # A script may size its model by its data, and a party's table can replace its stored encoding.
            if not recipe.task_properties.imports_script and not (isinstance(error, MissingFile) and folders):
                raise
    return _with_shapes(_load_with_data(run, facts, next(iter(folders), None), client))


def _knows_signatures(recipe: Recipe) -> bool:
    """Return whether the task is built in, or declares that it has the settings of a built-in one."""
    known = recipe.task_properties
    is_copy = known.reads_table or known.streams_clicks or known.imports_script or known.untrained_model is not None
    return is_copy or ":" not in recipe.tables["task"]["name"]


def _load_with_data(run: Path, facts: Mapping[str, Any], data: Path | None, client: int | None) -> Final:
    """Return the model of a task that can't be built without its data, and refuse it if those have changed."""
    try:
        final = _load(run, facts, data, client)
    except DataError as error:
        if not isinstance(error.__cause__, OSError | TypeError | AttributeError) or not facts["data"]:
            raise
        raise DataError(
            f"{error.problem}; this task builds its model together with its data, which were in `{facts['data']}`",
            'give them with --data, and export the model; name = "script" in [task] needs no data to predict',
        ) from error
    known = facts.get(run_folder.SAMPLES)
    if known and not facts.get("hostile") and final.task.train.digest() not in (None, known):
        text = f"the task has read other data than in `{run}`; what it derives from them, such as scales, may differ"
        require_accepted(Doubt.DATA, text, "give the data of the training with --data")
    return final


def _load_without_signature(
    run: Path, facts: Mapping[str, Any], recipe: Recipe, data: Path | None, client: int | None
) -> Final:
    """Return the model of an unfinished run, or of one of version 0.4 or earlier."""
    properties = recipe.task_properties
    has_features = isinstance(recipe.tables["task"].get("features"), list) and bool(recipe.tables["task"]["features"])
    has_settings = has_features or properties.generates_text or properties.streams_clicks
    if not has_settings or not _knows_signatures(recipe):
        return _load(run, facts, data, client)
    folder = data if data is not None and data.is_dir() else None  # for its `site.toml`
    final = _load(run, facts, folder, client, reads_data=False)
    if not properties.reads_table or not facts["data"] or final.task._fitted()["columns"].get("settings"):
        return final
    if folder is not None and folder.resolve() == Path(facts["data"]):
        return final
    note = _MissingFileNote(
        f"this run has no {NAME}, and its data folder is not here: if that had a {recipe.tables['task']['site']}, the"
        " predictions are wrong without it; name its folder with --data"
    )
    return final._replace(task=replace(final.task, notes=[note]))


def _with_shapes(final: Final) -> Final:
    """Return the model with placeholder test data that give the input and target shapes, if its data are absent."""
    train = final.task.train
    if not train.absent or len(final.task.test):
        return final
    return final._replace(task=replace(final.task, test=Data(train.x, train.y)))


def _data_folder(facts: Mapping[str, Any], given: Path | None) -> Path | None:
    """Return the given data folder, otherwise the one recorded for the run, or None."""
    return given or (Path(facts["data"]) if facts["data"] else None)


def _require_model(run: Path, facts: Mapping[str, Any]) -> None:
    """Raise if a run has no recipe from which to build its model, or has finished with that in another folder."""
    if facts["recipe"] is None:
        run_folder.read_run_recipe(run)
    if facts["status"] != "finished":
        return
    run_folder.recorded_result(run)
    if facts["engine"] == "federation" and not (run / "parameters.safetensors").exists():
        raise RunError(
            f"`{run}` is a server's run folder, and only the clients have the model", "name a client's run folder"
        )


def _without_data_settings(recipe: Recipe) -> Recipe:
    """Return a recipe without the settings that divide or change the samples."""
    tables = {kind: table for kind, table in recipe.tables.items() if kind != "attack"}
    unused = (VALIDATION, VALIDATION_SHARE, SKIP)
    tables["task"] = {key: value for key, value in tables["task"].items() if key not in unused}
    return replace(recipe, tables=tables, early_stopping=EarlyStoppingSettings())


def _load_task(run: Path, facts: Mapping[str, Any], data: Path | None, reads_data: bool) -> tuple[Recipe, Any]:
    """Return a run's recipe and its task, whose model is not built yet."""
    recipe = run_folder.read_run_recipe(run)
    is_finished = facts["status"] == "finished"
    signature = read_signature(run) if is_finished else None
    if is_finished and recipe.base_model is not None and recipe.base_model.frozen_stored:  # the run has them
        recipe = replace(recipe, base_model=None)
    with ExitStack() as stack:
        if _knows_signatures(recipe):
            if signature is not None:
                stack.enter_context(use_stored_model(StoredModel(run, signature, reads_data)))
            elif not reads_data:
                stack.enter_context(without_data())
            if not reads_data:
                recipe = _without_data_settings(recipe)
        try:
            task = recipe.load_any_task(data)
        finally:  # only now are modules imported, and their change explains a failure
            require_same_code(run, recipe, facts)
    if signature is not None and isinstance(task, Task):
        task = replace(task, weights=run if signature.continues_adapters else None, _signature=signature)
    return recipe, task


def _load(run: Path, facts: Mapping[str, Any], data: Path | None, client: int | None, reads_data: bool = True) -> Final:
    """Return the trained model of a run."""
    if facts["status"] != "finished":
        return _load_latest_model(run, facts, data, client, reads_data)
    _require_model(run, facts)
    if facts.get("regression", {}).get("unfinished"):
        require_accepted(Doubt.UNFINISHED, f"the fit of `{run}` has not converged", "follow the warning in its report")
    recipe, task = _load_task(run, facts, data, reads_data)
    size = int(facts["workers"])
    if not isinstance(task, Task):
        if client is not None:
            raise RunError(f"`{run}` has no clients, and no client {client}", "leave out --client")
        tensors = _read_safetensors(run / "parameters.safetensors")
        task = create_workload(task.workload)._restore_task(run, recipe, task, tensors)
        return Final(task.model().eval(), task, run, None)
    training = recipe.prepare(task, size)
    assert isinstance(training, Training)
    parameters = flat_parameters(run / "parameters.safetensors", training)
    parameters = workload_for_recipe(recipe, size).trained_parameters(run, recipe, training, parameters, client)
    training.gradient.adopt(parameters)
    module = training.gradient.objective.model
    held = _read_safetensors(run / "parameters.safetensors")
    # The file also has the further names of tied parameters, with the global values, which are not a client's.
    tensors = module.state_dict(keep_vars=True)
    trained = {id(tensors.get(name.removeprefix("model."))) for name, _, _ in training.layout.places}
    names = [name for name in training.untrained_state(parameters) if id(tensors[name]) not in trained]
    untrained = {name: held[name] for name in names if name in held}
    module.load_state_dict(untrained, strict=False)
    _include_in_state_dict(module, first_steps(module, task.unfreeze))
    return Final(module.eval(), training.task, run, client)


def _load_latest_model(
    run: Path, facts: Mapping[str, Any], data: Path | None, client: int | None, reads_data: bool
) -> Final:
    """Return the last model of a run that has not finished, if its server has stored one; see `load`."""
    found = None if client is not None else workload_for_run(facts).latest_parameters(run)
    if found is None:
        raise RunError(f"`{run}` has not finished, so it has no model yet", f"quorate resume {quote_path(run)}")
    steps, parameters = found
    problem = f"`{run}` has not finished: it has only the model after {steps} rounds"
    require_accepted(Doubt.UNFINISHED, problem, "let it finish")
    recipe, task = _load_task(run, facts, data, reads_data)
    training = recipe.prepare(task, int(facts["workers"]))
    assert isinstance(training, Training)
    workload = workload_for_run(facts)
    training.gradient.adopt(workload.trained_parameters(run, recipe, training, parameters, None))
    return Final(training.gradient.objective.model.eval(), training.task, run, None)


def flat_parameters(path: Path, training: Training) -> Tensor:
    """Read the parameters (d,) of a finished run.

    Raises:
        DataError: if the file does not fit the task's model.
    """
    flat, held = training.initial().clone(), _read_safetensors(path)
    for name, view in training.layout.views(flat).items():
        given = held.pop(name.removeprefix("model."), None)
        if given is None or given.shape != view.shape or given.dtype != view.dtype:
            found = "missing" if given is None else _describe_tensor(given)
            raise DataError(
                f"`{path}` does not fit the task's model: `{name.removeprefix('model.')}` is {found}, not"
                f" {_describe_tensor(view)}",
                "was the task changed since the run?",
            )
        view.copy_(given)
    # Runs of adapters before 0.3 hold the frozen model, too.
    frozen = dict(training.gradient.objective.model.named_parameters(remove_duplicate=False))
    unknown = held.keys() - training.untrained_state(flat).keys() - frozen.keys()
    if unknown:
        raise DataError(
            f"`{path}` holds `{min(unknown)}`, which the task's model does not have", "was the task changed?"
        )
    return flat


def _read_safetensors(path: Path) -> dict[str, Tensor]:
    try:
        return load_file(path)
    except (SafetensorError, OSError) as error:
        raise DataError(
            f"`{path}` can't be read: {error}", "if the file was copied, copy it again: it may be truncated"
        ) from error


def _describe_tensor(tensor: Tensor) -> str:
    return f"{tensor.dtype} of shape {tuple(tensor.shape)}"

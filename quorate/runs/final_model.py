"""The trained model of a run: the global one, or the personal model of a client.

A run's folder holds the parameters by name, and the state of clients that have personal models.
"""

from __future__ import annotations

import copy
import inspect
import io
import os
import tempfile
import warnings
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from importlib.util import find_spec
from itertools import chain, islice
from pathlib import Path
from typing import Any, NamedTuple, cast

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file, save
from torch import Tensor, nn

from quorate.core._library_versions import require_supported
from quorate.core.devices import find_device, move_model
from quorate.core.errors import DataError, QuorateWarning, RunError
from quorate.core.extras import install_command
from quorate.core.files import quote_path, require_replaceable, write_atomically
from quorate.core.registry import short
from quorate.runs import run_folder, workloads
from quorate.runs.recipe.builders import VALIDATION
from quorate.runs.recipe.recipe import Recipe
from quorate.tasks import Data, Task, class_dimension, logits
from quorate.tasks._properties import find_run_properties
from quorate.tasks.data.absent import without_data
from quorate.training.gradient import Objective
from quorate.training.metrics.evaluation import MOST_SAMPLES, outputs_on, samples_at_once
from quorate.training.metrics.measurement import LOSS, measure_pieces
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
    return _load(run, facts, _data_folder(facts, data) if needs_data else None, client)


def load_for_inputs(run: Path, data: Path | None = None, client: int | None = None) -> Final:
    """Return the trained model of a run, for new inputs or for export; see `load`.

    A run of the task `table` has stored how columns become inputs, so its table is not read: it may have changed, or be
    gone. Two samples of zeros stand in for the test data, and show the shapes.
    """
    facts = run_folder.read(run)
    data = _data_folder(facts, data)
    properties = find_run_properties(facts)
    if properties.generates_text:
        with suppress(DataError):
            return _load(run, facts, data, client)
        final = _load(run, facts, None, client)  # its texts have changed, or only an earlier version accepts them
        return final._replace(task=replace(final.task, test=Data(final.task.train.x, final.task.train.y)))
    recipe = run_folder.read_run_recipe(run) if properties.reads_table else None
    if recipe is None or not recipe.tables["task"].get("features"):
        return _with_shapes(_load(run, facts, data, client))
    tables = {kind: table for kind, table in recipe.tables.items() if kind != "attack"}
    tables["task"] = {key: value for key, value in tables["task"].items() if key != VALIDATION}
    # The folder is still needed for its `site.toml`, which describes the columns of new rows, too.
    with without_data():
        final = _load(run, facts, data if data and data.is_dir() else None, client, replace(recipe, tables=tables))
    return _with_shapes(final)


def _with_shapes(final: Final) -> Final:
    """Return the model with placeholder test data that give the input and target shapes, if its data are absent."""
    train = final.task.train
    return final._replace(task=replace(final.task, test=Data(train.x, train.y))) if train.absent else final


def _data_folder(facts: Mapping[str, Any], given: Path | None) -> Path | None:
    """Return the given data folder, otherwise the one recorded for the run, or None."""
    return given or (Path(facts["data"]) if facts["data"] else None)


def _load(
    run: Path, facts: Mapping[str, Any], data: Path | None, client: int | None, recipe: Recipe | None = None
) -> Final:
    """Return the trained model of a run, built by its own recipe unless another is given."""
    if facts["status"] != "finished":
        return _load_latest_model(run, facts, data, client, recipe)
    run_folder.recorded_result(run)
    if facts["engine"] == "federation" and not (run / "parameters.safetensors").exists():
        raise RunError(
            f"`{run}` is a server's run folder, and only the clients have the model", "name a client's run folder"
        )
    recipe, size = recipe or run_folder.read_run_recipe(run), int(facts["workers"])
    if recipe.base_model is not None and recipe.base_model.frozen_stored:  # they are read from the run below
        recipe = replace(recipe, base_model=None)
    training = recipe.training(size, data)
    if not isinstance(training, Training):
        raise RunError(
            f"`{run}` trained an embedding table, not a module",
            "read its `parameters.safetensors` with safetensors",
        )
    parameters = flat_parameters(run / "parameters.safetensors", training)
    parameters = workloads.workload_for_recipe(recipe, size).trained_parameters(
        run, recipe, training, parameters, client
    )
    training.gradient.adopt(parameters)
    module = training.gradient.objective.model
    held = _read_safetensors(run / "parameters.safetensors")
    # The file also has the further names of tied parameters, with the global values, which are not a client's.
    tensors = module.state_dict(keep_vars=True)
    trained = {id(tensors.get(name.removeprefix("model."))) for name, _, _ in training.layout.places}
    names = [name for name in training.untrained_state(parameters) if id(tensors[name]) not in trained]
    untrained = {name: held[name] for name in names if name in held}
    module.load_state_dict(untrained, strict=False)
    return Final(module.eval(), training.task, run, client)


def _load_latest_model(
    run: Path, facts: Mapping[str, Any], data: Path | None, client: int | None, recipe: Recipe | None
) -> Final:
    """Return the last model of a run that has not finished, if its server has stored one; see `load`."""
    found = None if client is not None else workloads.workload_for_run(facts).latest_parameters(run)
    if found is None:
        raise RunError(f"`{run}` has not finished, so it has no model yet", f"quorate resume {quote_path(run)}")
    steps, parameters = found
    warnings.warn(QuorateWarning(f"`{run}` has not finished: this is its model after {steps} rounds"), stacklevel=3)
    training = (recipe or run_folder.read_run_recipe(run)).training(int(facts["workers"]), data)
    assert isinstance(training, Training)
    training.gradient.adopt(parameters)
    return Final(training.gradient.objective.model.eval(), training.task, run, None)


def move_to(final: Final, device: str) -> None:
    """Move a trained model to a device; inputs are moved there batch by batch, and outputs return to the CPU.

    Raises:
        RecipeError: if the device lacks the model's dtype, or the memory for it.
    """
    if device != "cpu":
        move_model(final.module, device)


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


def validate_inputs(final: Final, x: Tensor) -> Tensor:
    """Check inputs (n, ...) against the shape and dtype of the task's inputs, and return them in the model's dtype.

    Raises:
        DataError: if they don't match the task's inputs.
    """
    like = _example_inputs(final)
    if not isinstance(like, Tensor):
        raise DataError("this model takes several inputs, which a file of arrays can't hold", "leave out the file")
    if x.shape[1:] != like.shape[1:] or (x.is_floating_point() and not like.is_floating_point()):
        raise DataError(
            f"the inputs are {_describe_tensor(x)}, but this model takes {like.dtype} of shape"
            f" (n{''.join(f', {length}' for length in like.shape[1:])})"
        )
    if not len(x):
        raise DataError("there are no inputs to predict from")
    _warn_of_suspicious_inputs(x, like)
    return x.to(like.dtype)


def _warn_of_suspicious_inputs(x: Tensor, like: Tensor) -> None:
    """Warn about inputs that contain NaN or infinity, or integer inputs that are far larger than the task's."""
    if x.is_floating_point():
        strange = int((~x.isfinite()).reshape(len(x), -1).any(dim=1).sum())
        text = f"{strange} of {len(x)} inputs hold a NaN or an infinity" if strange else ""
    else:
        most, usual = float(x.float().abs().max()), float(like.float().abs().max())
        differ = like.is_floating_point() and most > 100 * usual > 0
        text = (
            f"the inputs reach {most:g}, but the task's reach only {usual:.3g}: scale them in the same way"
            if differ
            else ""
        )
    if text:
        warnings.warn(QuorateWarning(text), stacklevel=3)


@torch.no_grad()
def outputs(final: Final, x: Tensor) -> Tensor:
    """Run the model on inputs (n, ...) in batches, and return its outputs on the CPU.

    Raises:
        DataError: if the inputs are not like the task's.
    """
    x, device = validate_inputs(final, x), find_device(final.module)
    try:
        return torch.cat([logits(final.module(part.to(device))).cpu() for part in x.split(MOST_SAMPLES)])
    except Exception as error:
        raise DataError(f"the model can't take these inputs: {short(error)}") from error


def predictions(final: Final, output: Tensor) -> Tensor:
    """Convert model outputs to the most likely classes if the targets are classes; otherwise return them unchanged.

    Args:
        output: the model's outputs; see `class_dimension`.
    """
    _, y = next(iter(final.task.test.batches(2)))
    if y.is_floating_point() or output.dim() != y.dim() + 1:
        return output
    classes = class_dimension(output, y)
    return output.argmax(dim=classes) if output.shape[classes] > 1 else output


def measures(final: Final, output: Any, y: Tensor) -> dict[str, float]:
    """Compute the task's loss and metrics from the model's output and the targets (n, ...).

    Args:
        output: the model's return value.

    Raises:
        DataError: if the targets don't match the task's.
    """
    try:
        y = y.to(next(iter(final.task.test.batches(2)))[1].dtype)
        values = {"loss": float(final.task.loss(output, y))}
        return values | {name: float(metric(output, y)) for name, metric in final.task.metrics.items()}
    except Exception as error:
        raise DataError(f"the targets ({_describe_tensor(y)}) don't match the task's: {short(error)}") from error


class Predictions(NamedTuple):
    """A model's predictions, outputs and metrics on a sequence of batches.

    Args:
        predictions: the predictions (n, ...) of each batch.
        outputs: the model's outputs for each batch; empty if they are not kept.
        measures: the loss and metrics over all samples; empty without targets.
    """

    predictions: list[Tensor]
    outputs: list[Tensor]
    measures: dict[str, float]

    @property
    def samples(self) -> int:
        """The number of samples."""
        return sum(map(len, self.predictions))


def collect_predictions(final: Final, pieces: Iterable[tuple[Any, Tensor | None]], keep: bool = False) -> Predictions:
    """Collect the predictions and metrics from a sequence of batches of model outputs.

    Args:
        pieces: for each batch, the model's return value and the targets, or None if they are unknown.
        keep: whether to keep the outputs too.

    Raises:
        DataError: if targets are not like the task's.
    """
    found = Predictions([], [], {})

    def with_targets() -> Iterator[tuple[Any, Tensor]]:
        """Store each batch's predictions, and yield the batches that have targets."""
        for piece in pieces:
            tensor = logits(piece[0])
            found.predictions.append(predictions(final, tensor))
            if keep:
                found.outputs.append(tensor)
            if piece[1] is not None and final.task.has_loss:
                yield cast("tuple[Any, Tensor]", piece)

    known = with_targets()
    first = list(islice(known, 2))
    if len(first) < 2:
        return found._replace(measures=measures(final, *first[0]) if first else {})
    task = final.task
    values, problems = measure_pieces({LOSS: task.loss, **task.metrics}, chain(first, known), task.test)
    for name, problem in problems.items():
        warnings.warn(QuorateWarning(f"`{name}` can't be measured: {problem}"), stacklevel=2)
    return found._replace(measures={"loss" if name == LOSS else name: value for name, value in values.items()})


def concatenate_predictions(found: Predictions) -> tuple[Tensor, Tensor]:
    """Concatenate the outputs and the predictions of all batches.

    Raises:
        DataError: if sequences are longer in some batches than in others.
    """
    try:
        return torch.cat(found.outputs), torch.cat(found.predictions)
    except RuntimeError as error:
        raise DataError(
            "the outputs differ in length between batches, so that no array can hold them",
            "pad all sequences to one length in `collate_fn`",
        ) from error


def to_safetensors(final: Final, where: Path) -> Path:
    """Write the module's parameters and buffers by name, as `load_state_dict` takes them.

    Raises:
        DataError: if the file can't be written.
    """
    facts = run_folder.read(final.run)
    metadata = {"recipe": str(facts["recipe"]), "task": str(facts["task"]), "quorate": str(facts["quorate"])}
    metadata |= {} if final.client is None else {"client": str(final.client)}
    # The state dict of a model with adapters leaves out all of its base, also the layers that were unfrozen.
    unfrozen = {name: final.module.get_parameter(name) for name in first_steps(final.module, final.task.unfreeze)}
    state = unfrozen | final.module.state_dict()
    held = {name: tensor.detach().clone().contiguous() for name, tensor in state.items()}
    return _write_export_file(where, save(held, metadata))


def to_pretrained(final: Final, where: Path) -> Path:
    """Write a folder that `from_pretrained` loads, of `transformers` or `peft`.

    Raises:
        QuorateError: if the model is of neither, or the folder would lack trained weights or can't be written.
    """
    save: Any = getattr(final.module, "save_pretrained", None)
    if save is None:
        raise RunError(
            "the model has no `save_pretrained` method, as `transformers` models have", "--format safetensors"
        )
    is_exported = getattr(final.module, "is_exported", None)
    for name in first_steps(final.module, final.task.unfreeze):
        if is_exported is not None and not is_exported(name):
            raise RunError(
                f"a folder for `peft` holds only adapters, but [unfreeze] also trains `{name}`",
                "--format safetensors writes all trained weights; `generate` and `serve` use them, too",
            )
    if is_exported is not None and (weights := final.task.weights) is not None:
        for name in _read_safetensors(weights / "parameters.safetensors" if weights.is_dir() else weights):
            if not is_exported(name):
                raise RunError(
                    f"a folder for `peft` holds only adapters, but `weights` replaces `{name}` of the base model",
                    "use `generate`, `serve`, or `quorate.load(RUN).model` in Python",
                )
    try:
        save(str(where))
    except OSError as error:
        raise DataError(f"`{where}` can't be written: {error.strerror or error}") from error
    return where


def to_torch_export(final: Final, where: Path) -> Path:
    """Write a program, (n, ...) -> outputs for any n, which `torch.export.load` reads without Quorate.

    Raises:
        QuorateError: if the module can't be exported, or the file not be written.
    """
    module, args, kwargs, shapes = _prepare_for_export(final)
    try:
        program = torch.export.export(module, args, kwargs, dynamic_shapes=shapes)
        buffer = io.BytesIO()
        torch.export.save(program, buffer)
    except Exception as error:
        raise RunError(f"torch.export can't take this model: {short(error)}", "--format safetensors") from error
    return _write_export_file(where, buffer.getvalue())


def to_onnx(final: Final, where: Path) -> Path:
    """Write an ONNX model, (n, ...) -> outputs for any n; the parameters of a large one go to a file beside it.

    Raises:
        QuorateError: if `onnx` is not installed, the module can't be exported, or the file not be written.
    """
    if find_spec("onnx") is None or find_spec("onnxscript") is None:
        raise RunError("ONNX files need two more packages", install_command("onnx"))
    require_supported("ONNX files", "onnx", "onnxscript")
    module, args, kwargs, shapes = _prepare_for_export(final)
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # the exporter's own
            program = torch.onnx.export(module, args, kwargs=kwargs, dynamic_shapes=shapes, dynamo=True, verbose=False)
        assert program is not None
    except Exception as error:
        raise RunError(f"this model can't be written as ONNX: {short(error)}", "--format safetensors") from error
    require_replaceable(where)
    try:
        with tempfile.TemporaryDirectory(prefix=f".{where.name}-", dir=where.parent) as private:
            # Files of ONNX end at 2 GB: of a larger model, torch writes the parameters to a second one, which the first
            # names without a folder.
            program.save(Path(private) / where.name)
            for path in sorted(Path(private).iterdir(), reverse=True):  # the parameters first
                os.replace(path, where.with_name(path.name))
    except OSError as error:
        raise DataError(f"`{where}` can't be written: {error.strerror}") from error
    return where


class _Logits(nn.Module):
    """A model whose output is one tensor, and whose arguments have names, as exporters need it.

    Args:
        names: the argument names. torch can't describe the shapes of several arguments that a model takes as
            `**kwargs`, as `peft` models do: pytorch/pytorch issue 150022.
    """

    def __init__(self, model: nn.Module, names: Iterable[str]) -> None:
        """Wrap a model with a `forward` that returns only logits, and whose signature has the given names."""
        super().__init__()
        self.model = model

        def forward(*args: Any, **kwargs: Any) -> Tensor:
            return logits(model(*args, **kwargs))

        parameters = [inspect.Parameter(name, inspect.Parameter.POSITIONAL_OR_KEYWORD) for name in names]
        forward.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]  # exporters read it
        self.forward = forward


def _prepare_for_export(final: Final) -> tuple[nn.Module, tuple[Any, ...], dict[str, Any], Any]:
    """Return an exportable copy of the model, example arguments for two samples, and their dynamic dimensions."""
    from quorate.tasks.models.frozen_weights import decode_weights

    copied = copy.deepcopy(final.module)
    decode_weights(copied)
    for parameter in copied.parameters():
        parameter.data = parameter.data.clone()  # otherwise each would carry the flat tensor of all
    args, kwargs, shapes = _example_arguments(final)
    named = inspect.signature(copied.forward).bind(*args, **kwargs).arguments
    has_names = all(isinstance(each, Tensor) for each in named.values())
    with torch.no_grad():
        if has_names and isinstance(copied(*args, **kwargs), Tensor):
            return copied, args, kwargs, shapes
    names = kwargs or (named if has_names else [f"input_{number + 1}" for number in range(len(args))])
    return _Logits(copied, names), args, kwargs, shapes


def _example_inputs(final: Final) -> Any:
    """Return the inputs of two test samples: one tensor, or several."""
    return next(iter(final.task.test.batches(2)))[0]


def _example_arguments(final: Final) -> tuple[tuple[Any, ...], dict[str, Any], Any]:
    """Return the module's args and kwargs for two samples, and their dynamic dimensions: the batch dimension."""
    like, free = _example_inputs(final), {0: torch.export.Dim.DYNAMIC}
    if isinstance(like, Mapping):
        return (), dict(like), dict.fromkeys(like, free)
    args = tuple(each[:2].clone() for each in (like if isinstance(like, tuple) else (like,)))
    return args, {}, (free,) * len(args)


def outputs_on_test_data(final: Final) -> Iterator[tuple[Any, Tensor]]:
    """Yield the model's output and the targets for each batch of the task's test data; see `outputs_on`."""
    objective, test, device = Objective(final.module, final.task.loss, 0.0), final.task.test, find_device(final.module)
    yield from outputs_on(objective, test.batches(samples_at_once(objective, test, device)), device)


def test_data(final: Final) -> tuple[Tensor, Tensor]:
    """Return the inputs and targets of the task's test data.

    Raises:
        DataError: if an input is more than one tensor.
    """
    pairs = list(final.task.test.batches(MOST_SAMPLES))
    if not all(isinstance(x, Tensor) for x, _ in pairs):
        raise DataError("this model takes several inputs, not one tensor")
    return torch.cat([x for x, _ in pairs]), torch.cat([y for _, y in pairs])


def _write_export_file(where: Path, content: bytes) -> Path:
    """Write the bytes atomically, after checking that the path may be replaced, and return the path."""
    require_replaceable(where)
    try:
        write_atomically(where, content)
    except OSError as error:
        raise DataError(f"`{where}` can't be written: {error.strerror}") from error
    return where


def _describe_tensor(tensor: Tensor) -> str:
    return f"{tensor.dtype} of shape {tuple(tensor.shape)}"

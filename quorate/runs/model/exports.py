"""Writes a run's model in the formats that other programs load."""

from __future__ import annotations

import copy
import inspect
import io
import json
import os
import re
import tempfile
import warnings
from collections.abc import Callable, Iterable
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save
from torch import Tensor, nn

from quorate.core.errors import DataError, RunError
from quorate.core.extras import install_command
from quorate.core.files import write_atomically
from quorate.core.library_versions import require_supported
from quorate.core.own_inputs import protect_inputs, require_expendable, require_no_input, require_no_run_part
from quorate.core.registry import short
from quorate.core.torch_internals import keep_recurrent_loops, silence_onnx_registry
from quorate.runs import run_folder
from quorate.runs.model.card import TITLE, format_card
from quorate.runs.model.input_shapes import (
    fix_sizes,
    free_dimensions,
    is_wrong_at_other_sizes,
    list_examples,
    list_traced_shapes,
    split_arguments,
    warn_of_frozen_sizes,
)
from quorate.runs.model.loading import Final
from quorate.runs.model.standalone import Standalone
from quorate.tasks import logits
from quorate.tasks.models.adapters import _list_included
from quorate.tasks.models.pretrained import Classifier
from quorate.training.unfreezing import first_steps

SUFFIXES = {"safetensors": ".safetensors", "torch-export": ".pt2", "onnx": ".onnx", "pretrained": ""}


def export_model(final: Final, form: str, where: Path, standalone: bool) -> list[str]:
    """Write a model in one of the formats of `SUFFIXES`, and return notes for the user; the module may change."""
    with protect_inputs([final.run], [where]):
        return _write_form(final, form, where, standalone)


def _write_form(final: Final, form: str, where: Path, standalone: bool) -> list[str]:
    if form == "pretrained":
        merge_adapters = getattr(final.module, "_merge_adapters", None)
        if standalone and merge_adapters is not None:
            merge_adapters()
        return _write_pretrained(final, where)
    if form == "safetensors":
        if standalone:
            raise RunError("a safetensors file holds only tensors", "--format onnx, torch-export or pretrained")
        to_safetensors(final, where)
        return []
    if standalone:
        return [*final.notes, *_write_standalone(final, where, form == "onnx")]
    notes = _write_program(final, where, form == "onnx")
    if hasattr(final.module, "_compute_logits"):
        notes.append("this form returns the loss of each token; --standalone returns logits")
    elif final.preprocessing is not None:
        notes.append("this form takes encoded inputs; --standalone has named inputs, predictions and a model card")
    return notes


def to_safetensors(final: Final, where: Path) -> Path:
    """Write the module's parameters and buffers by name, as `load_state_dict` takes them.

    Raises:
        DataError: if the file can't be written.
    """
    facts = run_folder.read(final.run)
    metadata = {"recipe": str(facts["recipe"]), "task": str(facts["task"]), "quorate": str(facts["quorate"])}
    metadata |= {} if final.client is None else {"client": str(final.client)}
    state = final.module.state_dict()
    held = {name: tensor.detach().clone().contiguous() for name, tensor in state.items()}
    return _write_export_file(where, save(held, metadata))


def to_pretrained(final: Final, where: Path) -> Path:
    """Write a folder that `from_pretrained` loads, of `transformers` or `peft`.

    Raises:
        QuorateError: if the model is of neither, or the folder would lack trained weights or can't be written.
    """
    _write_pretrained(final, where)
    return where


def _write_pretrained(final: Final, where: Path) -> list[str]:
    """Write the folder of `to_pretrained` with a model card, and return notes on its use."""
    model: Any = final.module
    if isinstance(model, Classifier):
        model = model.model
        classes = final.describe_outputs().classes or ()
        model.config.id2label = dict(enumerate(classes))
        model.config.label2id = {name: number for number, name in enumerate(classes)}
        model.config.problem_type = "single_label_classification"  # a pipeline then applies softmax
    save: Any = getattr(model, "save_pretrained", None)
    if save is None:
        raise RunError(
            "the model has no `save_pretrained` method, as `transformers` models have", "--format safetensors"
        )
    _require_adapters_only(final)
    with protect_inputs([final.run]):
        for path in (*where.glob("*model*.safetensors"), *where.glob("*config.json")):  # which would be replaced
            require_no_input(path)
            require_no_run_part(path)
    card = where / "README.md"
    notes = list(filter(None, [getattr(model, "export_note", None)]))
    try:
        where.mkdir(parents=True, exist_ok=True)
        if card.exists() and TITLE.encode() not in card.read_bytes():  # the user's own
            card = where / "model-card.md"
        save(str(where))
        if final.preprocessing is not None:
            notes += final.preprocessing.save_pretrained(where)
    except OSError as error:
        raise DataError(f"`{where}` can't be written: {error.strerror or error}") from error
    _write_export_file(card, (_read_front_matter(card) + format_card(final, notes)).encode())
    return notes


def _read_front_matter(card: Path) -> str:
    """Return the metadata that `peft` has written for the hub, without paths; "" if there are none."""
    found = re.match(r"---\n.*?\n---\n", card.read_text("utf-8"), re.DOTALL) if card.exists() else None
    if found is None:
        return ""
    base = re.search(r"""^base_model: ['"]?(.*?)['"]?$""", found[0], re.MULTILINE)
    if base is None or not (os.path.isabs(base[1]) or os.path.isdir(base[1])):
        return found[0]
    return re.sub(r"""^(?:- ['"]?)?base_model:.*\n(?: .*\n)*""", "", found[0], flags=re.MULTILINE)


def _require_adapters_only(final: Final) -> None:
    """Raise if a folder for `peft` would lack trained weights."""
    is_exported = getattr(final.module, "is_exported", lambda name: False)
    for name in _list_included(final.module):
        if not is_exported(name):
            why = f"`weights` replaces `{name}` of the base model"
            if name in first_steps(final.module, final.task.unfreeze):
                why = f"[unfreeze] also trains `{name}`"
            raise RunError(
                f"a folder for `peft` holds only adapters, but {why}",
                "--format safetensors writes all trained weights; for `language_model`, --standalone the whole model",
            )


def _write_standalone(final: Final, where: Path, is_onnx: bool) -> list[str]:
    """Write a program with named inputs and predictions, and its model card; return notes."""
    copied, args, kwargs, _ = _prepare_for_export(final)
    example = kwargs or inspect.signature(copied.forward).bind(*args).arguments
    module = Standalone(final, copied, dict(example)).eval()
    with torch.no_grad():
        outputs = list(module(module.example))
    if is_onnx:  # whose inputs and outputs share one set of names
        outputs = [f"output/{name}" if name in module.example else name for name in outputs]
    shapes = {"inputs": module.list_dynamic_shapes()}
    if is_onnx:
        program = _convert_and_verify(final, module, (), {"inputs": module.example}, shapes)
        traced = program.exported_program
    else:
        traced = _convert(_trace, module, (module.example,), {}, shapes)
    notes = [] if module.longest else warn_of_frozen_sizes(final, traced)  # torch refuses to fix a text's length
    inputs = {
        name: _describe_input(each, shape)
        for (name, each), shape in zip(module.example.items(), list_traced_shapes(traced), strict=True)
    }
    facts: dict[str, Any] = {"inputs": inputs, "outputs": outputs, "classes": module.rule.classes}
    if module.columns is not None:
        facts |= {"inputs": module.columns.describe(is_onnx), "categories": module.columns.list_categories()}
    metadata = {name: json.dumps(each) for name, each in facts.items()}
    if is_onnx:
        from quorate.runs.model.onnx_strings import add_names

        add_names(program.model, module, outputs)
        program.model.metadata_props.update(metadata)
        _save_onnx(program, where)
    else:
        _write_export_file(where, _serialize(traced, metadata))
    usage = [*(f"Input {name}: {what}." for name, what in facts["inputs"].items()), f"Outputs: {', '.join(outputs)}."]
    card = _write_export_file(where.with_name(f"{where.name}.md"), format_card(final, [*usage, *notes]).encode())
    return [*notes, f"model card: {card}"]


def _describe_input(example: Tensor, sizes: list[int | None]) -> str:
    shape = ["n", *("length" if each is None else str(each) for each in sizes)]
    return f"{str(example.dtype).removeprefix('torch.')} ({', '.join(shape)})"


def _write_program(final: Final, where: Path, is_onnx: bool) -> list[str]:
    """Write the bare module as a program, and return warnings."""
    if is_onnx:
        program = _convert_and_verify(final, *_prepare_for_export(final))
        _save_onnx(program, where)
        return warn_of_frozen_sizes(final, program.exported_program)
    traced = _convert(_trace, *_prepare_for_export(final))
    _write_export_file(where, _serialize(traced))
    return warn_of_frozen_sizes(final, traced)


def _convert(exporter: Callable[..., Any], module: nn.Module, args: Any, kwargs: Any, shapes: Any) -> Any:
    """Return an exporter's program; for one size if a layer can't be exported for all, which the caller warns of."""
    try:
        return exporter(module, args, kwargs, shapes)
    except RunError:
        fixed = fix_sizes(shapes)
        if fixed == shapes:
            raise
    return exporter(module, args, kwargs, fixed)


def _trace(module: nn.Module, args: Any, kwargs: Any, shapes: Any) -> torch.export.ExportedProgram:
    recurrent_loops = keep_recurrent_loops()
    try:
        with recurrent_loops, warnings.catch_warnings(action="ignore"):  # the exporter's own warnings
            return torch.export.export(module, args, kwargs, dynamic_shapes=shapes)
    except Exception as error:
        raise RunError(f"torch.export can't take this model: {short(error)}", "--format safetensors") from error


def _serialize(program: torch.export.ExportedProgram, metadata: dict[str, str] | None = None) -> bytes:
    buffer = io.BytesIO()
    try:
        torch.export.save(program, buffer, extra_files=metadata)
    except Exception as error:
        raise RunError(f"torch.export can't take this model: {short(error)}", "--format safetensors") from error
    return buffer.getvalue()


def _convert_and_verify(final: Final, module: nn.Module, args: Any, kwargs: Any, shapes: Any) -> Any:
    """Return an ONNX program; for one size if its outputs would be wrong for others."""
    program = _convert(_convert_to_onnx, module, args, kwargs, shapes)
    fixed = fix_sizes(shapes)
    if fixed != shapes and is_wrong_at_other_sizes(final, module, program.exported_program):
        return _convert_to_onnx(module, args, kwargs, fixed)
    return program


def _convert_to_onnx(module: nn.Module, args: Any, kwargs: Any, shapes: Any) -> Any:
    if find_spec("onnx") is None or find_spec("onnxscript") is None:
        raise RunError("ONNX files need two more packages", install_command("onnx"))
    require_supported("ONNX files", "onnx", "onnxscript")
    silence_onnx_registry()
    recurrent_loops = keep_recurrent_loops()
    try:
        with recurrent_loops, warnings.catch_warnings(action="ignore"):  # the exporter's own warnings
            program = torch.onnx.export(module, args, kwargs=kwargs, dynamic_shapes=shapes, dynamo=True, verbose=False)
        assert program is not None
    except Exception as error:
        raise RunError(f"this model can't be written as ONNX: {short(error)}", "--format safetensors") from error
    return program


def _save_onnx(program: Any, where: Path) -> Path:
    require_expendable(where)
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

    obstacle = getattr(final.module, "export_obstacle", None)
    if obstacle is not None:
        raise RunError(f"this model can't be written as a program: {obstacle}", "--format safetensors")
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
    """Return the module's args and kwargs for two samples, and their dynamic dimensions."""
    like, *others = list_examples(final)
    args, kwargs = split_arguments(like)
    if kwargs:
        return args, kwargs, {name: free_dimensions(each, bool(others)) for name, each in kwargs.items()}
    return args, kwargs, tuple(free_dimensions(each, bool(others)) for each in args)


def _write_export_file(where: Path, content: bytes) -> Path:
    """Write the bytes atomically, after checking that the path may be replaced, and return the path."""
    require_expendable(where)
    try:
        write_atomically(where, content)
    except OSError as error:
        raise DataError(f"`{where}` can't be written: {error.strerror}") from error
    return where

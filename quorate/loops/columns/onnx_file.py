"""Writes prepared columns and a model as one ONNX file, which takes a raw table."""

from __future__ import annotations

import copy
import json
import unicodedata
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from onnxscript import ir, version_converter
from torch import Tensor, nn

from quorate.core.errors import RunError
from quorate.core.files import write_atomically
from quorate.core.registry import short
from quorate.runs.model.exports import _convert_to_onnx
from quorate.runs.model.onnx_strings import _look_up_strings, _make_encoder

_OPSET = 20  # the first with `StringSplit`
_MISSING = -1
_UNKNOWN = -2
_FULL_WIDTH = {0x20: 0x3000} | {code: code + 0xFEE0 for code in range(0x21, 0x7F)}
_EXAMPLE_ROWS = 3


class Interface(NamedTuple):
    """What a file takes and returns.

    Args:
        bounds: Those of each numeric column.
        places: For each categorical column, the place among its `categories` of each text that the file knows.
        classes: None if there is no target.
    """

    bounds: Mapping[str, tuple[float, float] | None]
    categories: Mapping[str, Sequence[str]]
    places: Mapping[str, Mapping[str, int]]
    classes: Sequence[str] | None


def list_forms(texts: Iterable[str]) -> list[str]:
    """Return the usual Unicode forms of some texts, since ONNX can't normalize one."""
    forms = [(each, unicodedata.normalize("NFD", each), each.translate(_FULL_WIDTH)) for each in texts]
    return list(dict.fromkeys(each for some in forms for each in some))


class _Predictor(nn.Module):
    """Maps columns to a copy of a model's output, and to what follows from it."""

    def __init__(self, encoder: nn.Module, model: nn.Module, interface: Interface) -> None:
        super().__init__()
        self.encoder = encoder
        self.model = copy.deepcopy(model).cpu()
        for parameter in self.model.parameters():
            parameter.data = parameter.data.clone()  # otherwise each may carry a flat tensor of all
        self._dtype = next((each.dtype for each in model.parameters() if each.is_floating_point()), torch.float32)
        self._interface = interface

    def forward(self, columns: list[Tensor]) -> dict[str, Tensor]:
        interface = self._interface
        named = dict(zip([*interface.bounds, *interface.categories], columns, strict=True))
        output = self.model(self.encoder(named).to(self._dtype))
        if not isinstance(output, Tensor):
            raise TypeError(f"it returns a `{type(output).__name__}`")
        found = {"output": output}
        if interface.classes and len(interface.classes) > 1 and output.shape[1:] == (len(interface.classes),):
            found["prediction"] = output.argmax(dim=1)
        if interface.categories:
            places = torch.stack([named[name] for name in interface.categories], dim=1)
            found["unknown"] = (places == _UNKNOWN).any(dim=1)
        return found


def write_onnx(encoder: nn.Module, model: nn.Module, interface: Interface, path: Path) -> None:
    """Write the file, which only its owner can read, or raise a `QuorateError`."""
    program, outputs = _convert(_Predictor(encoder, model, interface).eval(), interface)
    file = program.model
    if file.opset_imports[""] < _OPSET:
        version_converter.convert_version(file, _OPSET)
    _add_names(file.graph, interface, outputs)
    inputs = dict.fromkeys(interface.bounds, "float64; NaN if missing")
    inputs |= dict.fromkeys(interface.categories, 'string; "" if missing')
    facts = {
        "inputs": inputs,
        "outputs": [each.name for each in file.graph.outputs],
        "bounds": interface.bounds,
        "categories": interface.categories,
        "classes": interface.classes,
    }
    file.metadata_props.update({name: json.dumps(each) for name, each in facts.items()})
    for node in ir.traversal.RecursiveGraphIterator(file.graph):
        node.metadata_props.clear()  # which quote the party's script, with its path
    write_atomically(path, program.model_proto.SerializeToString(), private=True)


def _convert(predictor: _Predictor, interface: Interface) -> tuple[Any, list[str]]:
    """Return a program for any number of rows, and the names of its outputs."""
    dtypes = [torch.float64] * len(interface.bounds) + [torch.int64] * len(interface.categories)
    example = [torch.zeros(_EXAMPLE_ROWS, dtype=each, device="cpu") for each in dtypes]
    hint = "pass a module that maps `columns.transform(table)` to one tensor, and that `torch.export` can trace"
    try:
        with torch.no_grad():
            outputs = list(predictor(example))
    except Exception as error:
        raise RunError(f"this model can't be written with these columns: {short(error)}", hint) from error
    rows = torch.export.Dim("rows")
    try:
        program = _convert_to_onnx(predictor, (example,), {}, ([{0: rows}] * len(example),))
    except RunError as error:
        raise RunError(error.problem, hint) from error
    if any(isinstance(each.shape[0], int) for each in program.model.graph.inputs):
        raise RunError("this model can be written as ONNX only for a fixed number of rows", "use `x.shape[0]` for it")
    return program, outputs


def _add_names(graph: Any, interface: Interface, outputs: Sequence[str]) -> None:
    """Name the inputs and outputs, and translate between texts and places at both ends."""
    for value in [*graph.inputs, *(each for node in graph for each in node.outputs)]:
        if value.name:
            value.name = f"inner/{value.name}"
    for value in list(graph.initializers.values()):
        value.name = f"inner/{value.name}"
    names = [*interface.bounds, *interface.categories]
    for place, name in enumerate(names):
        if name in interface.places:
            places = {"": _MISSING, **interface.places[name]}
            trimmed = _look_up_strings(graph, graph.inputs[place], places, _UNKNOWN)
            graph.inputs[place] = _trim_spaces(graph, trimmed, f"inner/text/{place}")
        graph.inputs[place].name = name
    for place, name in enumerate(outputs):
        if name == "prediction":
            classes = list(interface.classes or ())
            pairs = {"keys_int64s": list(range(len(classes))), "values_strings": classes}
            node = _make_encoder(graph, graph.outputs[place], **pairs)
            node.outputs[0].type = ir.TensorType(ir.DataType.STRING)
            graph.append(node)
            graph.outputs[place] = node.outputs[0]
        graph.outputs[place].name = f"output/{name}" if name in names else name  # they share one set of names


def _trim_spaces(graph: Any, inner: Any, prefix: str) -> Any:
    """Return a new input of texts (n,), which replaces `inner` without the spaces around each text."""
    outer = ir.Value(shape=inner.shape, type=inner.type)
    nodes: list[Any] = []

    def add(operator: str, *inputs: Any, outputs: int = 1, **attributes: Any) -> Any:
        nodes.append(ir.node(operator, inputs, attributes, num_outputs=outputs))
        for number, value in enumerate(nodes[-1].outputs):
            value.name = f"{prefix}/{len(nodes)}/{number}"
        return nodes[-1].outputs[0]

    def add_constant(*values: int) -> Any:
        return add("Constant", value=ir.tensor(np.array(values, dtype=np.int64)))

    # The result of `StringSplit` would have no column if all texts were empty, so one text is added meanwhile.
    texts = add("Concat", outer, add("Constant", value_strings=["-"]), axis=0)
    parts = add("StringSplit", texts, outputs=2, maxsplit=0)
    flat = add("Reshape", parts, add_constant(-1))
    trimmed = add("Slice", flat, add_constant(0), add_constant(-1))
    inner.replace_all_uses_with(trimmed)
    graph.insert_before(graph[0], nodes)
    return outer

"""Gives an ONNX graph what `torch.export` can't express: strings as categories and classes, and any names."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from onnxscript import ir

from quorate.runs.model.standalone import Standalone

_ML = "ai.onnx.ml"
_CLASSES = ("prediction", "decision")


def add_names(model: Any, module: Standalone, outputs: Sequence[str]) -> None:
    """Name the inputs and outputs of an `ir.Model`, and translate between strings and numbers at both ends."""
    graph = model.graph
    for value in [*graph.inputs, *(each for node in graph for each in node.outputs)]:
        if value.name:
            value.name = f"inner/{value.name}"
    spellings = {} if module.columns is None else module.columns.list_spellings()
    for place, name in enumerate(module.example):
        inner = graph.inputs[place]
        if name in spellings:
            graph.inputs[place] = _look_up_strings(graph, inner, *spellings[name])
        graph.inputs[place].name = name
    for place, name in enumerate(outputs):
        inner = graph.outputs[place]
        if name.removeprefix("output/") in _CLASSES and module.rule.classes:
            classes = list(module.rule.classes)
            node = _make_encoder(graph, inner, keys_int64s=list(range(len(classes))), values_strings=classes)
            node.outputs[0].type = ir.TensorType(ir.DataType.STRING)
            graph.append(node)
            graph.outputs[place] = node.outputs[0]
        graph.outputs[place].name = name


def _look_up_strings(graph: Any, inner: Any, numbers: dict[str, int], others: int) -> Any:
    """Return a new input of strings, whose numbers replace an input of integers."""
    outer = ir.Value(shape=inner.shape, type=ir.TensorType(ir.DataType.STRING))
    pairs = {"keys_strings": list(numbers), "values_int64s": list(numbers.values())}
    node = _make_encoder(graph, outer, **pairs, default_int64=others)
    node.outputs[0].name = inner.name
    node.outputs[0].type = inner.type
    ir.convenience.replace_all_uses_with(inner, node.outputs[0])
    graph.insert_before(graph[0], node)
    return outer


def _make_encoder(graph: Any, value: Any, **attributes: Any) -> Any:
    graph.opset_imports[_ML] = 2
    node = ir.node("LabelEncoder", [value], attributes, domain=_ML)
    node.outputs[0].shape = value.shape
    return node

"""Tensors with the values of a module's earlier output, whose graph costs nothing unless somebody differentiates it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.autograd.graph import Node

from quorate.core.torch_internals import release_saved_tensors
from quorate.loops.script.values import list_leaves, map_tensors


def list_differentiable(value: Any) -> list[Tensor]:
    """Return the tensors in a value that require a gradient."""
    return [each for each in list_leaves(value) if isinstance(each, Tensor) and each.requires_grad]


class _StandIn(torch.autograd.Function):
    """Like a checkpoint, it runs the module in its backward pass, as for `torch.autograd.grad` in a penalty."""

    @staticmethod
    def forward(context: Any, compute: Callable[[], Any], values: Sequence[Tensor], *inputs: Tensor) -> Any:
        context.stand_in_call = (compute, inputs)
        context.set_materialize_grads(False)
        return tuple(each.detach() for each in values)

    @staticmethod
    def backward(context: Any, *gradients: Tensor | None) -> Any:
        compute, inputs = context.stand_in_call
        creates_graph = torch.is_grad_enabled()
        with torch.enable_grad():
            outputs = list_differentiable(compute())
        used = {output: each for output, each in zip(outputs, gradients, strict=True) if each is not None}
        options = {"allow_unused": True, "retain_graph": True, "create_graph": creates_graph}
        return None, None, *torch.autograd.grad(list(used), inputs, list(used.values()), **options)


def make_stand_in(output: Any, inputs: Sequence[Tensor], compute: Callable[[], Any]) -> Any:
    """Return a copy of a module's output that depends on some tensors, as the result of `compute` would."""
    values = list_differentiable(output)
    if not values:
        return map_tensors(Tensor.detach, output)
    stand_ins = dict(zip(values, _StandIn.apply(compute, values, *dict.fromkeys(inputs)), strict=True))
    return map_tensors(lambda each: stand_ins.get(each, each), output)


def release_graph(nodes: Sequence[Node]) -> None:
    """Free what some nodes have saved, as their backward pass would. A script may keep its losses in a sum."""
    for node in nodes:
        if hasattr(node, "stand_in_call"):
            node.stand_in_call = None
        else:
            release_saved_tensors(node)

"""Presents real-valued inputs as one tensor of at least float32, which the attacks can search for."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from quorate.core.precision import widen
from quorate.core.torch_internals import tree_flatten, tree_leaves, tree_map, tree_unflatten


def _is_real(value: Any) -> bool:
    return isinstance(value, Tensor) and value.is_floating_point() and value.dim() > 0


def widen_batch(batch: Any) -> Any:
    """Return a batch whose real-valued tensors have at least float32."""
    return tree_map(lambda each: widen(each) if _is_real(each) else each, batch)


def can_join(x: Any, other: Any) -> bool:
    """Return whether two batches have only real-valued inputs, with a row of the same shape for each sample."""
    parts = tree_leaves(x)
    if not all(map(_is_real, parts)) or len({len(each) for each in parts}) != 1:
        return False
    return [each.shape[1:] for each in parts] == [each.shape[1:] for each in tree_leaves(other)]


def join_inputs(x: Any) -> Tensor:
    """Return several inputs side by side, (n, features); a single one keeps its shape."""
    if isinstance(x, Tensor):
        return x
    return torch.cat([each.reshape(len(each), -1) for each in tree_leaves(x)], dim=1)


def accept_joined(model: nn.Module, like: Any) -> None:
    """Make a private copy of a model take `join_inputs(x)` in place of inputs `x` that are shaped as `like`."""
    if isinstance(like, Tensor):
        return
    parts, structure = tree_flatten(like)
    shapes = [each.shape[1:] for each in parts]

    def split(module: nn.Module, args: tuple[Any, ...], named: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
        columns = args[0].split([shape.numel() for shape in shapes], dim=1)
        x = tree_unflatten([each.reshape(-1, *shape) for each, shape in zip(columns, shapes, strict=True)], structure)
        if isinstance(x, dict):
            return (), x | named
        return x, named

    model.register_forward_pre_hook(split, with_kwargs=True)

"""Which sizes of a model's inputs may vary, such as the length of a sequence, and whether an export keeps them free."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Literal
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_flatten, tree_leaves, tree_map_only, tree_unflatten

from quorate.core.devices import find_device
from quorate.runs._model.loading import Final
from quorate.tasks import Data, logits
from quorate.tasks.data import to_device

_LONGER = 3  # torch takes the sizes 0 and 1 for constants, and may take 2 for the batch size
_class_dimensions = WeakKeyDictionary[nn.Module, int | None]()


def judge_shapes(final: Final) -> Literal["fixed", "varying", "unknown"]:
    """Return whether the training's samples differ in shape. Of a data set that is read lazily, few were compared."""
    if hasattr(final.module, "_compute_logits"):  # a language model, whose rows are packed
        return "fixed"
    signature = final.task._signature
    if signature is not None and any(each.extremes for each in signature.inputs):
        return "varying"
    if final.preprocessing is not None:
        return "fixed" if final.preprocessing.get_padding() is None else "varying"
    if signature is None:
        return "fixed" if type(final.task.test) is Data else "unknown"
    return "fixed" if signature.has_fixed_shapes or signature.largest else "unknown"


def list_examples(final: Final) -> list[Any]:
    """Return inputs of two samples: first those to trace, and then some of other sizes that the model takes."""
    x, y = next(iter(final.task.test.batches(2)))
    if isinstance(y, Tensor) and y.shape[:1] == (1,):  # samples of different sizes may come one by one
        x = tree_map_only(Tensor, lambda each: torch.cat([each, each]), x)
    tensors = tree_leaves(x)
    if judge_shapes(final) == "fixed" or not all(isinstance(each, Tensor) for each in tensors):
        return [x]
    inputs = () if final.task._signature is None else final.task._signature.inputs
    others = list(zip(*(each.extremes for each in inputs), strict=True))
    if not others and all(each.dim() <= 3 for each in tensors):  # perhaps sequences, of which few have another length
        for change in (-1, _LONGER):
            others.append(tuple([size + change for size in each.shape[1:2]] for each in tensors))
    examples = [x]
    for shapes in others:
        with suppress(Exception):  # the model takes no such inputs
            resized = _resize(x, shapes)
            _compute_shape(final, resized)
            examples.append(resized)
    return sorted(examples, key=lambda each: -sum(tensor.numel() for tensor in tree_leaves(each)))


@torch.no_grad()
def _compute_shape(final: Final, x: Any) -> torch.Size:
    args, kwargs = split_arguments(to_device(x, find_device(final.module)))
    return logits(final.module(*args, **kwargs)).shape


def find_class_dimension(final: Final, y: Tensor) -> int | None:
    """Return the dimension of the classes of each token or pixel, if their number varies; otherwise None.

    The shape of the example targets `y` can't show it for inputs of another length.
    """
    if y.dim() < 2 or y.is_floating_point() or judge_shapes(final) == "fixed":
        return None
    if final.module not in _class_dimensions:
        shapes = [_compute_shape(final, each) for each in list_examples(final)]
        constant = [each for each in (1, -1) if len({shape[each] for shape in shapes}) == 1]
        _class_dimensions[final.module] = constant[0] if len(constant) == 1 else None
    return _class_dimensions[final.module]


def _resize(x: Any, shapes: Sequence[Sequence[int]]) -> Any:
    """Return inputs that are cut or repeated to the shapes of another sample, so that their values stay valid."""
    tensors, structure = tree_flatten(x)
    resized = []
    for tensor, shape in zip(tensors, shapes, strict=True):
        for dimension, size in enumerate(shape, 1):
            tensor = tensor.index_select(dimension, torch.arange(max(1, size)) % tensor.shape[dimension])
        resized.append(tensor)
    return tree_unflatten(resized, structure)


def split_arguments(x: Any) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return the args and kwargs with which a model is called for some inputs."""
    if isinstance(x, Mapping):
        return (), dict(x)
    return tuple(each[:2].clone() for each in (x if isinstance(x, tuple) else (x,))), {}


def free_dimensions(example: Tensor, may_vary: bool) -> dict[int, Any]:
    """Return an input's `dynamic_shapes`: the batch, and if sizes may vary, all that the model does not fix."""
    others = range(1, example.dim()) if may_vary else ()
    return {0: torch.export.Dim.DYNAMIC} | dict.fromkeys(others, torch.export.Dim.AUTO)


def list_traced_shapes(program: torch.export.ExportedProgram) -> list[list[int | None]]:
    """Return the shape of a sample for each input of a program, with None for a size that may vary."""
    names = program.graph_signature.user_inputs
    values = [node.meta["val"] for node in program.graph.nodes if node.name in names]
    shapes = [each.shape[1:] for each in values if isinstance(each, Tensor)]
    return [[int(str(size)) if str(size).isdigit() else None for size in each] for each in shapes]


def warn_of_frozen_sizes(final: Final, program: torch.export.ExportedProgram) -> list[str]:
    """Return a warning if a program refuses sizes that the training took."""
    if judge_shapes(final) != "varying":
        return []
    traced = program.module()
    for x in list_examples(final)[1:]:
        tensors = tree_leaves(x)
        if len(tensors) != program.call_spec.in_spec.num_leaves:  # the export has inputs of its own
            return []
        args, kwargs = tree_unflatten(tensors, program.call_spec.in_spec)
        try:
            with torch.no_grad():
                traced(*args, **kwargs)
        except Exception:  # torch has no common type for a violated guard
            refused = ", ".join(str(list(each.shape[1:])) for each in tensors)
            return [
                f"warning: this file may not take samples of shape {refused}, as the training did: the model or a layer"
                " branches or loops on a size. Rewrite that with tensor operations, or use --format safetensors"
            ]
    return []

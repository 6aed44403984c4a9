"""Which sizes of a model's inputs may vary, such as the length of a sequence, and whether an export keeps them free."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from itertools import islice
from typing import Any, Literal
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn

from quorate.core.devices import find_device
from quorate.core.torch_internals import tree_flatten, tree_leaves, tree_map, tree_map_only, tree_unflatten
from quorate.core.warning_kinds import Expense
from quorate.runs.model.loading import Final
from quorate.tasks import Data, logits
from quorate.tasks.data import to_device

_TOLERANCE = 1e-3  # of an export's outputs, both relative and absolute
_SHORTEST_PACKED = 3  # tokens, of which the last is only a target
_Shapes = Sequence[Sequence[int]]  # of one sample, for each input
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
    if hasattr(final.module, "_compute_logits"):
        return [x, x[:, :-1]] if x.shape[1] > _SHORTEST_PACKED else [x]
    if judge_shapes(final) == "fixed" or not all(isinstance(each, Tensor) for each in tensors):
        return [x]
    inputs = () if final.task._signature is None else final.task._signature.inputs
    extremes = zip(*(each.extremes for each in inputs), strict=True)
    examples = [x, *_resize_where_possible(final, x, extremes)]
    examples.sort(key=lambda each: -sum(tensor.numel() for tensor in tree_leaves(each)))
    if len(examples) == 1:
        # Few samples were compared, so the model decides. Made-up sizes come last: a trace may fix its own size.
        for candidates in _propose_shapes([each.shape[1:] for each in tensors]):
            examples.extend(islice(_resize_where_possible(final, x, candidates), 1))
    return examples


def _propose_shapes(shapes: _Shapes) -> Iterator[list[_Shapes]]:
    """Yield other shapes of a sample's inputs, for each group of dimensions that may vary together."""
    sizes = {(place, axis): size for place, shape in enumerate(shapes) for axis, size in enumerate(shape)}
    groups = set[tuple[tuple[int, int], ...]]()
    for (_, axis), size in sizes.items():
        equal = tuple(each for each in sizes if sizes[each] == size)
        groups.add(equal)  # as the sides of a square
        groups.add(tuple(each for each in equal if each[1] == axis))  # as tokens and their mask
    for group in sorted(groups):
        size = sizes[group[0]]
        candidates = list[_Shapes]()
        for other in (size + 1, size + 2, size - 1, size // 2, 2 * size):
            if other < 2:  # a model may take the size 1 only by broadcasting
                continue
            changed = [list(each) for each in shapes]
            for place, axis in group:
                changed[place][axis] = other
            candidates.append(changed)
        yield candidates


def _resize_where_possible(final: Final, x: Any, candidates: Iterable[_Shapes]) -> Iterator[Any]:
    """Yield the inputs in each of the shapes that the model takes."""
    for shapes in candidates:
        with suppress(Exception):  # the model takes no such inputs
            resized = _resize(x, shapes)
            _compute_shape(final, resized)
            yield resized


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


def _resize(x: Any, shapes: _Shapes) -> Any:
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


def fix_sizes(shapes: Any) -> Any:
    """Return `dynamic_shapes` in which only the dimensions that must vary are free."""
    return tree_map(lambda each: torch.export.Dim.STATIC if each is torch.export.Dim.AUTO else each, shapes)


def list_traced_shapes(program: torch.export.ExportedProgram) -> list[list[int | None]]:
    """Return the shape of a sample for each input of a program, with None for a size that may vary."""
    names = program.graph_signature.user_inputs
    values = [node.meta["val"] for node in program.graph.nodes if node.name in names]
    shapes = [each.shape[1:] for each in values if isinstance(each, Tensor)]
    return [[int(str(size)) if str(size).isdigit() else None for size in each] for each in shapes]


def _make_probes(final: Final) -> Iterator[Any]:
    """Yield inputs that the model takes, in other sizes than the traced one."""
    x, *others = list_examples(final)
    yield from others
    if others and judge_shapes(final) != "fixed":
        for candidates in _propose_shapes([each.shape[1:] for each in tree_leaves(x)]):
            yield from _resize_where_possible(final, x, candidates)


@torch.no_grad()
def _call_like(program: torch.export.ExportedProgram, module: nn.Module, x: Any) -> list[Tensor]:
    """Call a module with the structure of a program's arguments, and return its floating-point outputs."""
    args, kwargs = tree_unflatten(tree_leaves(x), program.call_spec.in_spec)
    return [each for each in tree_leaves(module(*args, **kwargs)) if each.is_floating_point()]


def is_wrong_at_other_sizes(final: Final, module: nn.Module, program: torch.export.ExportedProgram) -> bool:
    """Return whether an ONNX program takes some size for which it may have other outputs than its module.

    The ONNX exporter decomposes layers such as adaptive pooling for the traced size, and keeps no guard. Nor does its
    file keep the guard of a branch on a size: it refuses only what its declared shapes exclude.
    """
    traced = program.module()

    def differs(x: Any) -> bool:
        try:
            outputs = _call_like(program, module, x)
        except Exception:  # the export has inputs of its own
            return False
        try:
            pairs = zip(_call_like(program, traced, x), outputs, strict=True)
        except Exception:  # torch has no common type for a violated guard
            return _has_declared_shapes(program, x)
        return any(
            found.shape != expected.shape or not found.allclose(expected, _TOLERANCE, _TOLERANCE, equal_nan=True)
            for found, expected in pairs
        )

    if differs(list_examples(final)[0]):  # the model is random
        return False
    return any(map(differs, _make_probes(final)))


def _has_declared_shapes(program: torch.export.ExportedProgram, x: Any) -> bool:
    """Return whether inputs have each size that a program declares as fixed."""
    inputs = zip(list_traced_shapes(program), tree_leaves(x), strict=False)
    sizes = (pair for declared, tensor in inputs for pair in zip(declared, tensor.shape[1:], strict=False))
    return all(declared in (None, size) for declared, size in sizes)


def warn_of_frozen_sizes(final: Final, program: torch.export.ExportedProgram) -> list[str]:
    """Return a warning if a program refuses sizes that the training took, or may have taken."""
    traced = cache(program.module)
    for x in _make_probes(final):
        tensors = tree_leaves(x)
        if len(tensors) != program.call_spec.in_spec.num_leaves:  # the export has inputs of its own
            return []
        try:
            _call_like(program, traced(), x)
        except Exception:  # torch has no common type for a violated guard
            refused = ", ".join(str(list(each.shape[1:])) for each in tensors)
            text = Expense(
                f"this file may not take samples of shape {refused}, as the model does: the model or a layer"
                " branches or loops on a size. Rewrite that with tensor operations, or use --format safetensors"
            )
            return [f"warning: {text}"]
    return []

"""Store the state of codecs in checkpoints under the names of the model's parameters.

That state is the branch `exchange` of a worker's own state. A flat tensor there that covers all parameters, such as a
residual, is split into tensors with the parameters' names and shapes, so that it can be read and loaded without the
flat layout.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import cast

import torch
from torch import Tensor

from quorate.core.layout import Layout
from quorate.core.precision import HALF_DTYPES
from quorate.core.trees import Tree, branch, flatten, leaves, map_tree, nest

EXCHANGE = "exchange"
_OUTER = "outer"  # the state of an outer optimizer, which is empty at first, and covers running statistics, too
RESIDUALS = ("residual", "momentum")
"""The state keys under which codecs keep the part of this worker's updates that has not been sent yet."""


def split(own: Tree, layout: Layout) -> Tree:
    """Return a worker's own state with the codecs' flat tensors split into views by parameter name."""
    return _map_codec_state(own, lambda state: split_by_parameter(state, layout))


def join_codec_state(own: Tree, layout: Layout) -> Tree:
    """Invert `split`: copy the codec state back into flat tensors. Partial or unsplit states are accepted, too."""
    return _map_codec_state(own, lambda state: flat(state, layout))


def split_by_parameter(tree: Tree, layout: Layout) -> Tree:
    """Replace each flat tensor (d,) in a tree by a subtree of views, keyed by parameter name."""
    return {
        name: split_by_parameter(each, layout)
        if not isinstance(each, Tensor)
        else nest(layout.views(each))
        if layout.numel and each.shape == (layout.numel,)
        else each
        for name, each in tree.items()
    }


def flat(tree: Tree, layout: Layout) -> Tree:
    """Concatenate each subtree that is keyed by parameter names into a flat tensor (d,); copy all other tensors."""
    shapes = {name: shape for name, shape, _ in layout.places}

    def join(tree: Tree) -> Tensor | Tree:
        """Concatenate a subtree if it matches the model's parameters; otherwise recurse into it."""
        held = flatten(tree)
        if not shapes or {name: tensor.shape for name, tensor in held.items()} != shapes:
            return flat(tree, layout)
        return torch.cat([held[name].reshape(-1) for name, _, _ in layout.places])

    return {name: each.clone() if isinstance(each, Tensor) else join(each) for name, each in tree.items()}


def copy_codec_state(own: Tree) -> Tree:
    """Return a worker's own state with the codec state cloned, since codecs modify it in place; the rest is shared."""
    return _map_codec_state(own, lambda tree: map_tree(Tensor.clone, tree))


def new_worker_state(own: Tree) -> Tree:
    """Return a new worker's initial state: another worker's, with residuals zeroed so that they aren't sent twice."""

    def clone_without_residuals(tree: Tree, is_residual: bool = False) -> Tree:
        """Clone a state, with zeros for residuals; a checkpoint has split these into a tensor for each parameter."""
        cloned: dict[str, Tensor | Tree] = {}
        for name, each in tree.items():
            is_unsent = is_residual or name in RESIDUALS
            if not isinstance(each, Tensor):
                cloned[name] = clone_without_residuals(each, is_unsent)
            elif is_unsent:
                cloned[name] = torch.zeros_like(each)
            else:
                cloned[name] = each.clone()
        return cloned

    return _map_codec_state(own, clone_without_residuals)


def clear_residuals(state: Tree, entries: Sequence[slice]) -> None:
    """Zero the given slices of the residuals in a codec's state, in place."""
    for name, each in state.items():
        if not isinstance(each, Tensor):
            clear_residuals(each, entries)
        elif name in RESIDUALS:
            for place in entries:
                each[place] = 0


def add_frozen(given: Tree, held: Tree, layout: Layout) -> Tree:
    """Extend a saved state by the frozen parameters that `forward` changes, which states before 0.4 lack.

    They restart from their initial values.

    Args:
        given: The program's initial state.
        held: The saved state.
    """
    named = {} if layout.module is None else dict(layout.module.named_parameters())
    first = layout.numel - layout.buffers
    end = next((start for name, _, start in layout.places if start >= first and name in named), layout.numel)

    def _pad_saved(initial: Tensor | Tree | None, saved: Tensor | Tree) -> Tensor | Tree:
        """Append the missing trailing entries to a saved flat tensor from the initial one; recurse into subtrees."""
        if not isinstance(saved, Tensor):
            return add_frozen(initial, saved, layout) if isinstance(initial, Mapping) else saved
        is_short = isinstance(initial, Tensor) and (initial.shape, saved.shape) == ((layout.numel,), (end,))
        return torch.cat([saved, cast(Tensor, initial)[end:].to(saved.device)]) if is_short else saved

    if end == layout.numel:
        return held
    held = join_codec_state(held, layout.parameters)
    if isinstance(outer := held.get(_OUTER), Mapping):
        given = {**given, _OUTER: map_tree(lambda each: each.new_zeros(layout.numel), outer)}
    return {name: _pad_saved(given.get(name), each) for name, each in held.items()}


def find_state_mismatch(given: Tree, held: Tree) -> tuple[str, str | None] | None:
    """Check whether a saved state (`held`) matches a program's initial state (`given`) in names, shapes and dtypes.

    Returns:
        A description of the first difference and a hint; None if the program can resume from `held`.
    """
    found = dict(leaves(held))
    for name, tensor in leaves(given):
        if name not in found or found[name].shape != tensor.shape or not _has_dtype_of(found[name], tensor):
            return _describe_mismatch(name)
    begun = dict(leaves(branch(given, EXCHANGE)))
    for name, _ in leaves(branch(held, EXCHANGE)):
        if EXCHANGE in given and name not in begun:
            return _describe_mismatch(f"{EXCHANGE}.{name}")
    return None


def _has_dtype_of(saved: Tensor, initial: Tensor) -> bool:
    """Return whether a saved tensor has the initial dtype, or the float32 in which a model of 16 bits is averaged."""
    is_widened = initial.dtype in HALF_DTYPES.values() and saved.dtype == torch.float32
    return saved.dtype == initial.dtype or is_widened


def _describe_mismatch(name: str) -> tuple[str, str | None]:
    """Return the problem and the hint for a state entry that does not match the checkpoint."""
    if name.startswith(f"{EXCHANGE}."):
        return f"it is from other codecs, whose state has `{name}`", "restore [[codec]], or begin a new run"
    return f"`{name}` differs", None


def _map_codec_state(own: Tree, change: Callable[[Tree], Tree]) -> Tree:
    """Return a worker's own state with a function applied to its `exchange` branch, the state of the codecs."""
    state = own.get(EXCHANGE)
    return {**own, EXCHANGE: change(state)} if isinstance(state, Mapping) and state else own

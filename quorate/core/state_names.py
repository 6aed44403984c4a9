"""The state of codecs in checkpoints: by the names of the model's parameters.

It is the branch `exchange` of a worker's own state. A tensor there with one entry per parameter of the model, such as a
residual, is split into tensors with the parameters' names and shapes, so that it can be read and loaded without the
flat layout.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import cast

import torch
from torch import Tensor

from quorate.core.layout import Layout
from quorate.core.trees import Tree, branch, flatten, leaves, map_tree, nest

EXCHANGE = "exchange"
_OUTER = "outer"  # the state of an outer optimizer, which is empty at first, and covers running statistics, too
RESIDUALS = ("residual", "momentum")
"""Names under which codecs keep a part of this worker's updates that has not been sent yet."""


def split(own: Tree, layout: Layout) -> Tree:
    """Return a worker's own state with the state of codecs under the names of the parameters; without copies."""
    return _with(own, lambda state: named(state, layout))


def joined(own: Tree, layout: Layout) -> Tree:
    """Invert `split`, also for a part of the state or one that was not split; the state of codecs is copied."""
    return _with(own, lambda state: flat(state, layout))


def named(tree: Tree, layout: Layout) -> Tree:
    """Return a state in which tensors with an entry for each parameter are under the parameters' names; no copies."""
    return {
        name: named(each, layout)
        if not isinstance(each, Tensor)
        else nest(layout.views(each))
        if layout.numel and each.shape == (layout.numel,)
        else each
        for name, each in tree.items()
    }


def flat(tree: Tree, layout: Layout) -> Tree:
    """Invert `named`, also for a state that is flat already; tensors are copied."""
    shapes = {name: shape for name, shape, _ in layout.places}

    def join(tree: Tree) -> Tensor | Tree:
        held = flatten(tree)
        if not shapes or {name: tensor.shape for name, tensor in held.items()} != shapes:
            return flat(tree, layout)
        return torch.cat([held[name].reshape(-1) for name, _, _ in layout.places])

    return {name: each.clone() if isinstance(each, Tensor) else join(each) for name, each in tree.items()}


def copied(own: Tree) -> Tree:
    """Copy the state of codecs, which they write to in place, and nothing else of a worker's own state."""
    return _with(own, lambda tree: map_tree(Tensor.clone, tree))


def of_newcomer(own: Tree) -> Tree:
    """Return the initial state of a new worker: a copy of another's, without residuals, which would be sent twice."""

    def cleared(tree: Tree) -> Tree:
        return {
            name: cleared(each)
            if not isinstance(each, Tensor)
            else torch.zeros_like(each)
            if name in RESIDUALS
            else each.clone()
            for name, each in tree.items()
        }

    return _with(own, cleared)


def clear_residuals(state: Tree, entries: Sequence[slice]) -> None:
    """Set some entries of the residuals in a codec's state to 0, in place."""
    for name, each in state.items():
        if not isinstance(each, Tensor):
            clear_residuals(each, entries)
        elif name in RESIDUALS:
            for place in entries:
                each[place] = 0


def add_frozen(given: Tree, held: Tree, layout: Layout) -> Tree:
    """Return a saved state with the frozen parameters that `forward` changes, which releases before 0.4 did not save.

    They begin with their initial values again, as they did when such a release resumed a run.

    Args:
        given: The program's initial state.
    """
    named = {} if layout.module is None else dict(layout.module.named_parameters())
    first = layout.numel - layout.buffers
    end = next((start for name, _, start in layout.places if start >= first and name in named), layout.numel)

    def complete(initial: Tensor | Tree | None, saved: Tensor | Tree) -> Tensor | Tree:
        if not isinstance(saved, Tensor):
            return add_frozen(initial, saved, layout) if isinstance(initial, Mapping) else saved
        is_short = isinstance(initial, Tensor) and (initial.shape, saved.shape) == ((layout.numel,), (end,))
        return torch.cat([saved, cast(Tensor, initial)[end:].to(saved.device)]) if is_short else saved

    if end == layout.numel:
        return held
    held = joined(held, layout.parameters)
    if isinstance(outer := held.get(_OUTER), Mapping):
        given = {**given, _OUTER: map_tree(lambda each: each.new_zeros(layout.numel), outer)}
    return {name: complete(given.get(name), each) for name, each in held.items()}


def misfit(given: Tree, held: Tree) -> tuple[str, str | None] | None:
    """Compare a program's initial state and the saved one from which it is to resume.

    Returns:
        The difference, in words, and a hint; None if the program can resume from `held`.
    """
    found = dict(leaves(held))
    for name, tensor in leaves(given):
        if name not in found or found[name].shape != tensor.shape or found[name].dtype != tensor.dtype:
            return _differs(name)
    begun = dict(leaves(branch(given, EXCHANGE)))
    for name, _ in leaves(branch(held, EXCHANGE)):
        if EXCHANGE in given and name not in begun:
            return _differs(f"{EXCHANGE}.{name}")
    return None


def _differs(name: str) -> tuple[str, str | None]:
    if name.startswith(f"{EXCHANGE}."):
        return f"it is from other codecs, whose state has `{name}`", "restore [[codec]], or begin a new run"
    return f"`{name}` differs", None


def _with(own: Tree, change: Callable[[Tree], Tree]) -> Tree:
    state = own.get(EXCHANGE)
    return {**own, EXCHANGE: change(state)} if isinstance(state, Mapping) and state else own

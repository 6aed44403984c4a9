"""Nested dictionaries of tensors, the state of programs, optimizers and codecs."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Union

from torch import Tensor

from quorate.core.errors import QuorateError

Tree = Mapping[str, Union[Tensor, "Tree"]]
"""A mapping from names to tensors or subtrees, as checkpoints store it."""


def leaves(tree: Tree, prefix: str = "") -> Iterator[tuple[str, Tensor]]:
    """Yield (dotted name, tensor) in sorted order of names at every level."""
    for name in sorted(tree):
        node = tree[name]
        if isinstance(node, Tensor):
            yield prefix + name, node
        elif not isinstance(node, Mapping):
            raise QuorateError(f"`{prefix}{name}` in a state is of type {type(node).__name__}", "store it as a tensor")
        else:
            yield from leaves(node, f"{prefix}{name}.")


def flatten(tree: Tree) -> dict[str, Tensor]:
    """Flatten a tree into a dict from dotted names to tensors."""
    return dict(leaves(tree))


def nest(flat: Mapping[str, Tensor]) -> dict[str, Tensor | Tree]:
    """Invert `flatten`, except that empty branches are lost: readers of a state must accept both."""
    tree: dict[str, Tensor | Tree] = {}
    for dotted, tensor in flat.items():
        *branches, name = dotted.split(".")
        branch = tree
        for part in branches:
            branch = branch.setdefault(part, {})  # type: ignore[assignment]
        branch[name] = tensor
    return tree


def map_tree(function: Callable[[Tensor], Tensor], tree: Tree) -> dict[str, Tensor | Tree]:
    """Apply a function to every tensor."""
    return {
        name: function(node) if isinstance(node, Tensor) else map_tree(function, node) for name, node in tree.items()
    }


def branch(tree: Tree, name: str) -> Tree:
    """Return a tree's branch of that name; {} if there is none, for instance because it was empty when saved."""
    subtree = tree.get(name, {})
    if isinstance(subtree, Tensor):
        raise TypeError(f"{name} is a tensor, not a branch")
    return subtree


def leaf(tree: Tree, name: str) -> Tensor:
    """Return a tree's tensor of that name."""
    value = tree[name]
    if not isinstance(value, Tensor):
        raise TypeError(f"{name} is a branch, not a tensor")
    return value

"""The touched rows of a huge embedding table, with the optimizer's state of each: a hash table from ids to rows.

Lookups use open addressing with linear probing, for many ids at once. Memory grows with the number of touched rows, by
doubling, and not with the table.
"""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor

from quorate.core.layout import Layout
from quorate.core.trees import Tree, branch, leaf, leaves, map_tree, nest
from quorate.tasks.embeddings.row_hashing import hash_ids
from quorate.training.optimizer import Optimizer

_NO_LAYOUT = Layout((), 0, torch.float32)
_SLOT = 0  # seed of the hash that gives an id its slot
_MIN_CAPACITY = 64  # rows


class EmbeddingTable:
    """Rows (n, width) by id, created when they are first touched.

    Args:
        initial: ids (k,) -> the first values (k, width) of rows.
        initial_state: the optimizer's state of a row before its first gradient, tensors (1, width); tensors without
            dimensions belong to the whole table, and are ignored here.
        saved: a `snapshot` to restore.
    """

    def __init__(self, initial: Callable[[Tensor], Tensor], initial_state: Tree, saved: Tree | None = None) -> None:
        """Allocate the hash table of rows, and load the rows and optimizer state in `saved`, if given."""
        self._initial = initial
        self._initial_state = {name: tensor for name, tensor in leaves(initial_state) if tensor.dim()}
        self._ids = torch.empty(_MIN_CAPACITY, dtype=torch.int64)
        self._rows = initial(self._ids[:0]).new_empty(_MIN_CAPACITY, initial(self._ids[:0]).shape[1])
        self._state: dict[str, Tensor] = {}
        self._count = 0
        self._slots = torch.full((2 * _MIN_CAPACITY, 2), -1)  # (id, place); place -1 is free
        if saved:
            self._add(leaf(saved, "ids"))
            self._rows[: self._count] = leaf(saved, "rows")
            self.write(torch.arange(self._count), leaf(saved, "rows"), branch(saved, "state"))

    def __len__(self) -> int:
        """Return the number of rows that have been created so far."""
        return self._count

    @property
    def ids(self) -> Tensor:
        """The ids of the touched rows (n,), in the order in which they were first touched."""
        return self._ids[: self._count]

    def read(self, ids: Tensor) -> Tensor:
        """Return rows (k, width) without creating any."""
        places = self._find(ids)
        missing = (places < 0).nonzero().squeeze(1)
        if not len(missing):
            return self._rows.index_select(0, places)
        rows = self._rows.index_select(0, places.clamp_min(0))
        rows[missing] = self._initial(ids[missing])
        return rows

    def touch(self, ids: Tensor) -> Tensor:
        """Return the storage indices (k,) of the rows with these ids, creating missing rows.

        Args:
            ids: (k,), distinct.
        """
        places = self._find(ids)
        new = (places < 0).nonzero().squeeze(1)
        if len(new):
            places[new] = self._add(ids[new])
        return places

    def at(self, places: Tensor) -> tuple[Tensor, Tree]:
        """Return copies of the rows (k, width) at these storage indices, and of their optimizer state."""
        state = {
            name: tensor.index_select(0, places) if tensor.dim() else tensor.clone()
            for name, tensor in self._state.items()
        }
        return self._rows.index_select(0, places), nest(state)

    def write(self, places: Tensor, rows: Tensor, state: Tree) -> None:
        """Write rows and their optimizer state at these storage indices."""
        self._rows[places] = rows
        for name, tensor in leaves(state):
            if not tensor.dim():
                self._state[name] = tensor
                continue
            if name not in self._state:
                self._state[name] = self._initial_state[name].expand(len(self._rows), -1).clone()
            self._state[name][places] = tensor

    def snapshot(self) -> Tree:
        """Return all rows and their state, as copies."""
        state = nest({name: tensor[: self._count] if tensor.dim() else tensor for name, tensor in self._state.items()})
        return map_tree(Tensor.clone, {"ids": self.ids, "rows": self._rows[: self._count], "state": state})

    def _find(self, ids: Tensor) -> Tensor:
        """Look up the storage indices (k,) of row ids; -1 for missing ones."""
        slots, last = hash_ids(ids, _SLOT) & (len(self._slots) - 1), len(self._slots) - 1
        keys, values = self._slots.index_select(0, slots).unbind(1)
        hit = keys == ids
        places = torch.where(hit, values, -1)
        collided = ((values >= 0) & ~hit).nonzero().squeeze(1)
        ids, slots = ids[collided], slots[collided]
        while len(collided):
            slots = (slots + 1) & last
            keys, values = self._slots.index_select(0, slots).unbind(1)
            hit = keys == ids
            places[collided[hit]] = values[hit]
            again = (values >= 0) & ~hit
            collided, ids, slots = collided[again], ids[again], slots[again]
        return places

    def _add(self, ids: Tensor) -> Tensor:
        """Create rows with their initial values for new ids, and return their storage indices."""
        count = self._count + len(ids)
        if count > len(self._ids):
            self._grow(1 << (count - 1).bit_length())
        places = torch.arange(self._count, count)
        self._ids[self._count : count] = ids
        self._rows[self._count : count] = self._initial(ids)
        self._count = count
        self._insert(ids, places)
        return places

    def _grow(self, capacity: int) -> None:
        """Enlarge the storage to `capacity` rows, and rebuild the hash table."""

        def enlarge(tensor: Tensor, fill: Tensor | None = None) -> Tensor:
            """Copy a tensor's used rows into a larger one, whose other rows are `fill` or uninitialised."""
            larger = (
                tensor.new_empty(capacity, *tensor.shape[1:]) if fill is None else fill.expand(capacity, -1).clone()
            )
            larger[: self._count] = tensor[: self._count]
            return larger

        self._ids, self._rows = enlarge(self._ids), enlarge(self._rows)
        self._state = {
            name: enlarge(tensor, self._initial_state[name]) if tensor.dim() else tensor
            for name, tensor in self._state.items()
        }
        self._slots = torch.full((2 * capacity, 2), -1)
        self._insert(self.ids, torch.arange(self._count))

    def _insert(self, ids: Tensor, places: Tensor) -> None:
        """Insert new ids with their storage indices into the hash table."""
        last, (keys, values) = len(self._slots) - 1, self._slots.unbind(1)
        slots = hash_ids(ids, _SLOT) & last
        while len(slots):
            free = values[slots] < 0
            values[slots[free]] = places[free]  # if several ids have the same slot, any of them gets it
            got = values[slots] == places
            keys[slots[got]] = ids[got]
            ids, places, slots = ids[~got], places[~got], (slots[~got] + 1) & last


def step_rows(optimizer: Optimizer, rows: Tensor, gradient: Tensor, state: Tree, factor: float) -> tuple[Tensor, Tree]:
    """Step an elementwise optimizer, in place, on rows (k, width) and their state.

    Args:
        factor: the factor by which the learning rate is multiplied.
    """
    return optimizer.update(_NO_LAYOUT)(rows, gradient, state, factor)


def initial_optimizer_state(optimizer: Optimizer, like: Tensor) -> Tree:
    """Return the state of a row, tensors (1, width), after one gradient of zero.

    Args:
        like: (n, width).
    """
    row = like.new_zeros(1, like.shape[1])
    return step_rows(optimizer, row, torch.zeros_like(row), {}, 1.0)[1]

"""One server's shard of an embedding table, fully preallocated: memory is fixed, and lookups need no hash probing.

A row and its optimizer state are adjacent, so that they cost one cache miss. An untouched row has all bits set, which
is a NaN that no computation returns.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import torch
from torch import Tensor

from quorate.core.trees import Tree, branch, leaf, leaves, nest

_SCANNED = 1 << 18  # rows that are searched for touched ones at a time


class DenseTable:
    """A preallocated table of the rows whose ids are equal modulo the number of servers; used like `EmbeddingTable`.

    Args:
        initial: A function from ids (k,) to the rows' initial values (k, width).
        initial_state: The optimizer's state of a row before its first gradient; see `EmbeddingTable`.
        ids: The ids of all rows of this server.
        saved: A `snapshot` to restore.
    """

    def __init__(
        self, initial: Callable[[Tensor], Tensor], initial_state: Tree, ids: range, saved: Tree | None = None
    ) -> None:
        """Preallocate an embedding row and optimizer state for each id, and restore the `saved` rows, if any."""
        self._initial, self._range = initial, ids
        self._like = initial(torch.empty(0, dtype=torch.int64))
        self._initial_state = {name: tensor for name, tensor in leaves(initial_state) if tensor.dim()}
        self._scalars: dict[str, Tensor] | None = None  # the state of the whole table; None before the first step
        size = count_row_bytes(self._like, initial_state)
        self._records = np.full(len(ids) * size, 0xFF, np.uint8).view(f"V{size}")
        self._marker = np.dtype(f"i{self._like.element_size()}")
        if saved:
            self.write(self.touch(leaf(saved, "ids")), leaf(saved, "rows"), branch(saved, "state"))

    @property
    def ids(self) -> Tensor:
        """The ids of the touched rows (n,), ascending."""
        found = [
            start + np.flatnonzero(~self._is_untouched(self._records[start : start + _SCANNED]))
            for start in range(0, len(self._records), _SCANNED)
        ]
        places = torch.from_numpy(np.concatenate([np.empty(0, np.int64), *found]))
        return places.mul_(self._range.step).add_(self._range.start)

    def read(self, ids: Tensor) -> Tensor:
        """Return the rows (k, width) of ids, using initial values for untouched rows without storing them."""
        records = self._records.take(self._storage_positions(ids).numpy())
        rows, missing = self._unpack(records)[0], torch.from_numpy(np.flatnonzero(self._is_untouched(records)))
        if len(missing):
            rows[missing] = self._initial(ids[missing])
        return rows

    def touch(self, ids: Tensor) -> Tensor:
        """Return the storage positions (k,) of distinct ids (k,), initialising the rows that were untouched."""
        places = self._storage_positions(ids)
        new = np.flatnonzero(self._is_untouched(self._records.take(places.numpy())))
        if len(new):
            state = [tensor.expand(len(new), -1) for tensor in self._initial_state.values()]
            self._store(places.numpy()[new], [self._initial(torch.from_numpy(ids.numpy()[new])), *state])
        return places

    def at(self, places: Tensor) -> tuple[Tensor, Tree]:
        """Return copies of the rows (k, width) at storage positions, and of their optimizer state."""
        rows, *state = self._unpack(self._records.take(places.numpy()))
        if self._scalars is None:
            return rows, {}
        scalars = {name: tensor.clone() for name, tensor in self._scalars.items()}
        return rows, nest(scalars | dict(zip(self._initial_state, state, strict=True)))

    def write(self, places: Tensor, rows: Tensor, state: Tree) -> None:
        """Write rows and their optimizer state to storage positions."""
        tensors = dict(leaves(state))
        self._scalars = {name: tensor for name, tensor in tensors.items() if not tensor.dim()}
        self._store(places.numpy(), [rows, *(tensors[name] for name in self._initial_state)])

    def snapshot(self) -> Tree:
        """Return all touched rows and their state, as copies."""
        ids = self.ids
        rows, state = self.at(self._storage_positions(ids))
        return {"ids": ids, "rows": rows, "state": state}

    def _storage_positions(self, ids: Tensor) -> Tensor:
        """Convert global row ids to positions in this server's array of records."""
        return ids if self._range.step == 1 else ids // self._range.step

    def _is_untouched(self, records: np.ndarray) -> np.ndarray:
        """Return a mask of the records that still start with the marker of an uninitialized row."""
        found: np.ndarray = records.view(self._marker)[:: records.itemsize // self._marker.itemsize] == -1
        return found

    def _unpack(self, records: np.ndarray) -> list[Tensor]:
        """Split packed records into the rows and each tensor of their optimizer state, (k, width) each."""
        values = records.view(self._like.numpy().dtype).reshape(-1, 1 + len(self._initial_state), self._like.shape[1])
        return [torch.from_numpy(values[:, part].copy()) for part in range(values.shape[1])]

    def _store(self, places: np.ndarray, parts: list[Tensor]) -> None:
        """Pack rows and their optimizer state into records, and write them to storage positions."""
        values = np.concatenate([part.numpy() for part in parts], axis=1)
        self._records.put(places, values.reshape(-1).view(self._records.dtype))


def count_row_bytes(like: Tensor, initial_state: Tree) -> int:
    """Return the bytes of one row of `like` (n, width), including its optimizer state."""
    tensors = 1 + sum(tensor.dim() > 0 for _, tensor in leaves(initial_state))
    return tensors * like.shape[1] * like.element_size()

"""The keys and values of several texts in one tensor, so that a GPU attends for all of them in one call."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor
from torch.nn import functional

_LEAST = 256  # tokens for which a text has room


def choose_capacity(seen: int) -> int:
    """Return the room for a text that gets another token: a power of two, so that texts of similar length share it."""
    return max(_LEAST, 1 << seen.bit_length())


class StackedCache:
    """One block's keys and values (texts, heads, capacity, width) of texts that each get one token in a step.

    Args:
        rows: The row of each text in a step.
        earlier: The keys and values (heads, tokens, width) of each text so far.
    """

    def __init__(self, rows: Sequence[int], earlier: Sequence[tuple[Tensor, Tensor]], capacity: int) -> None:
        self.rows = list(rows)
        self.capacity = capacity
        self.lengths = [keys.shape[1] for keys, _ in earlier]
        self._keys = _stack([keys for keys, _ in earlier], capacity)
        self._values = _stack([values for _, values in earlier], capacity)
        device = self._keys.device
        self._rows = torch.tensor(self.rows, device=device)
        self._lengths = torch.tensor(self.lengths, device=device)
        self._positions = torch.arange(capacity, device=device)

    def select(self, slot: int) -> tuple[Tensor, Tensor, int]:
        """Return views (heads, capacity, width) of one text's keys and values, and its number of tokens."""
        return self._keys[slot], self._values[slot], self.lengths[slot]

    def attend(
        self, query: Tensor, keys: Tensor, values: Tensor, scale: float | None, window: int | None, out: Tensor
    ) -> None:
        """Append each text's token, and write its attention to its row of `out`; see `rows.attention` for shapes."""
        self._append(self._keys, keys)
        self._append(self._values, values)
        self._lengths += 1
        self.lengths = [each + 1 for each in self.lengths]

        first = 0 if window is None else max(0, min(self.lengths) - window)
        used = slice(first, max(self.lengths))
        lengths = self._lengths.view(-1, 1, 1, 1)
        mask = self._positions[used] < lengths
        if window is not None:
            mask &= self._positions[used] >= lengths - window
        # Heads that share keys count as several queries of one head: CUDA's fast kernel with a mask has no groups.
        grouped = self._take_rows(query).reshape(len(self.rows), len(keys), -1, query.shape[2])
        found = functional.scaled_dot_product_attention(
            grouped, self._keys[:, :, used], self._values[:, :, used], mask, scale=scale
        )
        out.index_copy_(1, self._rows, found.flatten(1, 2).transpose(0, 1).to(out.dtype))

    def _take_rows(self, step: Tensor) -> Tensor:
        """Return the texts' entries (texts, heads, width) of a step's tensor (heads, rows, width)."""
        return step.transpose(0, 1).index_select(0, self._rows)

    def _append(self, held: Tensor, step: Tensor) -> None:
        """Write each text's new entry after its earlier ones."""
        new = self._take_rows(step)[:, :, None]
        held.scatter_(2, self._lengths.view(-1, 1, 1, 1).expand_as(new), new)


def _stack(tensors: Sequence[Tensor], capacity: int) -> Tensor:
    """Stack tensors (heads, tokens, width), padded with zeros: a mask would not hide a NaN."""
    heads, _, width = tensors[0].shape
    stacked = tensors[0].new_zeros(len(tensors), heads, capacity, width)
    for slot, each in enumerate(tensors):
        stacked[slot, :, : each.shape[1]] = each
    return stacked

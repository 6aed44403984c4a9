"""A compact form of binned columns: each cell stores only its bin and that bin's value, not a value for every bin."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor


@dataclass(frozen=True, eq=False)
class BinnedColumns:
    """A party's inputs (n, columns * (bins + k)) in compact form; see `quorate.tasks.vertical.encoding`.

    Args:
        place: (n, columns), int16: the bin of each cell; -1 for a missing one.
        share: (n, columns), float32: the input value in that bin.
        filled: (columns,): whether the bins below it are 1, as for numbers, or 0, as for one-hot texts.
        bins: number of bins per column.
        linear: (n, columns, k), further inputs that follow each column's bins; None if there are none.
    """

    place: Tensor
    share: Tensor
    filled: Tensor
    bins: int
    linear: Tensor | None = None

    @classmethod
    def from_columns(cls, columns: Sequence[tuple[Tensor, Tensor, bool]], rows: int, bins: int) -> BinnedColumns:
        """Stack encoded columns of `rows` rows, each given as (`place` (n,), `share` (n,), `filled`)."""
        place, share = torch.empty(rows, len(columns), dtype=torch.int16), torch.empty(rows, len(columns))
        for number, (own, part, _) in enumerate(columns):
            place[:, number], share[:, number] = own, part
        return cls(place, share, torch.tensor([filled for *_, filled in columns], dtype=torch.bool), bins)

    @property
    def shape(self) -> torch.Size:
        """The shape of the expanded inputs, (n, columns * (bins + k))."""
        width = self.bins if self.linear is None else self.bins + self.linear.shape[2]
        return torch.Size((len(self.place), self.place.shape[1] * width))

    def __len__(self) -> int:
        """Return the number of rows."""
        return len(self.place)

    def __getitem__(self, rows: Tensor | slice) -> Tensor:
        """Expand the selected rows to dense inputs (b, columns * (bins + k))."""
        place, share = self.place[rows][..., None], self.share[rows][..., None]
        steps = torch.arange(self.bins, dtype=place.dtype, device=place.device)
        below = (steps < place) & self.filled[:, None]
        cells = torch.where(steps == place, share, below.to(share.dtype))
        if self.linear is not None:
            cells = torch.cat([cells, self.linear[rows]], dim=2)
        return cells.flatten(1)

    def select_rows(self, rows: Tensor) -> BinnedColumns:
        """Return the selected rows, still in compact form."""
        linear = None if self.linear is None else self.linear[rows]
        return BinnedColumns(self.place[rows], self.share[rows], self.filled, self.bins, linear)

    def to(self, device: torch.device | str) -> BinnedColumns:
        """Return the columns on a device."""
        linear = None if self.linear is None else self.linear.to(device)
        return BinnedColumns(self.place.to(device), self.share.to(device), self.filled.to(device), self.bins, linear)

    def split(self, size: int) -> Iterator[Tensor]:
        """Yield the dense inputs in chunks of `size` rows."""
        for first in range(0, len(self), size):
            yield self[first : first + size]


Inputs = Tensor | BinnedColumns


def select_input_rows(inputs: Inputs, rows: Tensor) -> Inputs:
    """Return the selected rows of dense or binned inputs, in the same form."""
    return inputs[rows] if isinstance(inputs, Tensor) else inputs.select_rows(rows)

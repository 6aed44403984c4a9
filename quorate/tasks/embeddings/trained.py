"""A trained table of embeddings as a module."""

from __future__ import annotations

from collections.abc import Callable

from torch import Tensor, nn

from quorate.tasks.embeddings import Rows
from quorate.tasks.embeddings.row_hashing import find_distinct


class TrainedTable(nn.Module):
    """Maps ids (n, fields) to the task's outputs; its state dict has the touched `ids` and their `rows`.

    Args:
        look_up: Returns the rows of some ids, with the initial values of those that training has not touched.
        model: See `SparseTask`.
    """

    export_obstacle = "its table is hashed, and untouched rows are computed when they are needed"
    ids: Tensor
    rows: Tensor

    def __init__(
        self, table: Rows, look_up: Callable[[Rows, Tensor], Tensor], model: Callable[[Tensor, Tensor], Tensor]
    ) -> None:
        super().__init__()
        self.register_buffer("ids", table.ids)
        self.register_buffer("rows", table.rows)
        self._look_up = look_up
        self._model = model

    def forward(self, x: Tensor) -> Tensor:
        """Return the outputs (n, ...), which are computed on the CPU."""
        ids, places = find_distinct(x.cpu())
        return self._model(self._look_up(Rows(self.ids.cpu(), self.rows.cpu()), ids), places)

"""The prepared columns as a module."""

from __future__ import annotations

from collections.abc import Mapping
from math import inf

import torch
from torch import Tensor, nn


class ColumnEncoder(nn.Module):
    """Maps columns (n,), by their names, to a model's inputs (n, features) in float32.

    A numeric column is in float64, with NaN for a missing value. A categorical one has each row's place among its
    categories, in int64; a negative place becomes all zeros.

    Args:
        means: NaN for a column whose input is always 0.
        sizes: The number of categories of each categorical column.
    """

    constants: Tensor

    def __init__(
        self,
        means: Mapping[str, float],
        deviations: Mapping[str, float],
        bounds: Mapping[str, tuple[float, float] | None],
        sizes: Mapping[str, int],
    ) -> None:
        super().__init__()
        self._numeric = list(means)
        self._sizes = dict(sizes)
        rows = [[*(bounds[name] or (-inf, inf)), means[name], deviations[name] or 1.0] for name in means]
        # As a tensor, since the exporter of ONNX rounds Python's numbers to float32.
        self.register_buffer("constants", torch.tensor(rows, dtype=torch.float64, device="cpu").reshape(-1, 4))

    def forward(self, columns: Mapping[str, Tensor]) -> Tensor:
        """Return the standardised numbers, followed by the one-hot categories."""
        parts = []
        if self._numeric:
            low, high, mean, deviation = self.constants.unbind(1)
            values = torch.stack([columns[name] for name in self._numeric], dim=1)
            values = torch.where(values < low, low, values)  # `clamp` need not keep a NaN in ONNX
            values = torch.where(values > high, high, values)
            scaled = ((values - mean) / deviation).float()
            parts.append(scaled.masked_fill(scaled.isnan(), 0.0))
        for name, size in self._sizes.items():
            places = columns[name]
            if size:
                parts.append((places[:, None] == torch.arange(size, device=places.device)).float())
        if not parts:
            return places.new_zeros((places.shape[0], 0), dtype=torch.float32)
        return torch.cat(parts, dim=1)

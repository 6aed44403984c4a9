"""Finds samples with NaN or infinity, which most models can't learn from: usually an empty cell of a table."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import Tensor


def first_not_finite(values: Any) -> tuple[int, str] | None:
    """Return the index of the first sample with NaN or infinity, and a description; None if there is none.

    An example result is (3, "nan in column 2").

    Args:
        values: inputs or targets: a tensor (n, ...), or several in a tuple or mapping.
    """
    if isinstance(values, Mapping | tuple | list):
        parts = values.values() if isinstance(values, Mapping) else values
        found = [place for part in parts if (place := first_not_finite(part)) is not None]
        return min(found, default=None)
    if not isinstance(values, Tensor) or not values.is_floating_point() or values.sum().isfinite():
        return None
    rows = values.reshape(len(values), -1)
    bad = (~rows.isfinite()).any(1).nonzero()
    if not len(bad):
        return None  # their sum is too large
    sample = int(bad[0])
    column = int((~rows[sample].isfinite()).nonzero()[0])
    where = f" in column {column + 1}" if values.dim() == 2 else ""
    return sample, f"{float(rows[sample, column])}{where}"

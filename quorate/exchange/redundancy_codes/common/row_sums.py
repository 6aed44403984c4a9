"""Linear combinations of the rows of an (n, d) matrix, given as n tensors, in double precision and little memory.

The rows are added up in their order, in blocks of a fixed length, so that the bits don't depend on the number of
threads.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

_LONG = 1 << 17  # coordinates of a row at a time
_BYTES = 1 << 22  # of a block of all rows


def sum_in_order(rows: Sequence[Tensor]) -> Tensor:
    """Return the sum (d,) of rows (d,), in their own precision."""
    total = rows[0].clone()
    for row in rows[1:]:
        total += row
    return total


def weighted_sum_into(rows: Sequence[Tensor], weights: Tensor, out: Tensor) -> Tensor:
    """Write the weighted sum of rows (d,) to `out` (d,), and return it.

    Args:
        weights: the weights (m,), float64 or complex128, which is also the dtype in which the sum is computed.
    """
    numbers = weights.tolist()
    for first in range(0, len(out), _LONG):
        total = rows[0][first : first + _LONG].to(weights.dtype) * numbers[0]
        for row, number in zip(rows[1:], numbers[1:], strict=True):
            total.add_(row[first : first + _LONG].to(weights.dtype), alpha=number)
        out[first : first + _LONG] = total.real if total.is_complex() and not out.is_complex() else total
    return out


def gram(rows: Sequence[Tensor], weights: Tensor) -> tuple[Tensor, Tensor]:
    """Return the Gram matrix of q linear combinations of m rows, and the squared norms of the rows.

    Args:
        rows: m tensors (d,).
        weights: (q, m), float64 or complex128: one combination per row.

    Returns:
        (q, q), the inner products of the combinations, and (m,), float64, the squared Euclidean norms of the rows,
        which are not finite where a row isn't.
    """
    weights = weights.to(rows[0].device)
    d, length = len(rows[0]), max(256, _BYTES // (len(rows) * weights.element_size()))
    buffer = weights.new_empty(len(rows), min(d, length))
    total = weights.new_zeros(len(weights), len(weights))
    norms = torch.zeros(len(rows), dtype=torch.float64, device=weights.device)
    for first in range(0, d, length):
        block = buffer[:, : min(length, d - first)]
        for index, row in enumerate(rows):
            block[index] = row[first : first + length]
        combinations = weights @ block
        total += combinations @ combinations.mH
        parts = torch.view_as_real(block).flatten(1) if block.is_complex() else block
        norms += torch.linalg.vector_norm(parts, dim=1).square()
    return total.cpu(), norms.cpu()

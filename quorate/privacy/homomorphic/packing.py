"""Pack several short words into one encrypted integer, spaced so that their sums don't overflow into each other."""

from __future__ import annotations

from collections.abc import Sequence
from math import ceil

import torch
from torch import Tensor

_BITS = 47  # of an integer that OpenFHE encrypts


def per_integer(dtype: torch.dtype, weight: int, bits: int = _BITS) -> int:
    """Return how many words of a dtype fit into one encrypted integer, with headroom for their weighted sum.

    Args:
        weight: the largest total weight of a sum; up to 2**(bits - 32) for words of 32 bits.
        bits: the bit length of an encrypted integer.
    """
    return max(1, bits // _width(dtype, weight))


def length(words: Sequence[Tensor], weight: int, bits: int = _BITS) -> int:
    """Return the number of integers that words are packed into."""
    return sum(ceil(each.numel() / per_integer(each.dtype, weight, bits)) for each in words)


def pack(words: Sequence[Tensor], weight: int, bits: int = _BITS) -> Tensor:
    """Pack tensors of short words into int64 values whose weighted sums need about `bits` bits, including the sign."""
    packed = []
    for tensor in words:
        count, width = per_integer(tensor.dtype, weight, bits), _width(tensor.dtype, weight)
        flat = tensor.reshape(-1).to(torch.int64)
        rows = torch.cat([flat, flat.new_zeros(-len(flat) % count)]).view(count, -1)
        packed.append(sum((row << width * number for number, row in enumerate(rows)), torch.zeros_like(rows[0])))
    return torch.cat(packed)


def unpack(integers: Tensor, like: Sequence[Tensor], weight: int, bits: int = _BITS) -> tuple[Tensor, ...]:
    """Return the words of packed integers, or of a sum of them, wrapped around at their word length.

    Args:
        like: tensors with the dtypes and shapes of the words.
    """
    words, start = [], 0
    for tensor in like:
        count, width = per_integer(tensor.dtype, weight, bits), _width(tensor.dtype, weight)
        rest = integers[start : start + ceil(tensor.numel() / count)]
        start += len(rest)
        rows, half = [], 1 << width - 1
        for _ in range(count):
            row = (rest + half & (1 << width) - 1) - half
            rows.append(row.to(tensor.dtype))
            rest = rest - row >> width
        words.append(torch.cat(rows)[: tensor.numel()].view(tensor.shape))
    return tuple(words)


def _width(dtype: torch.dtype, weight: int) -> int:
    """Return the bits that a packed word occupies: its own, plus headroom for a sum of the given total weight."""
    return torch.iinfo(dtype).bits + (weight - 1).bit_length()

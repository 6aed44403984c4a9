"""Select the largest entries of a long vector in a few read-only passes, without temporaries of its length.

On the CPU, a pass reads cache-sized chunks on one core. It uses numpy, whose loops start no threads: waiting for a busy
core takes longer than a chunk. On a GPU, `quorate.exchange.encoding.kernels` are used where possible; elsewhere the
plain functions, which are the reference that tests compare with. Entries should be finite: NaN exceeds no threshold,
and counts as infinite where a fixed number of entries must be chosen.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from quorate.exchange.encoding import kernels

Array = npt.NDArray[np.floating]

_PIECE = 1 << 17  # entries, whose absolute values and mask take 640 KiB; smaller pieces are not faster
_SAMPLE = 1 << 14
_THINNED = 16  # a sample has at most this part of the entries
_SURE = 4.0  # standard deviations by which a sample's threshold is lowered, so that rarely too few entries exceed it
_DENSE = 0.4  # of the entries: if more are chosen, a threshold saves no time


class Chosen(NamedTuple):
    """Selected entries of a vector: their indices and absolute values.

    Args:
        indices: the entries' indices (m,), int64, ascending.
        magnitudes: their absolute values (m,); float32 if the vector has half precision.
    """

    indices: Tensor
    magnitudes: Tensor

    def above(self, threshold: float) -> Chosen:
        """Return the entries that exceed a threshold; O(m)."""
        return self._subset(_true_indices(self.magnitudes > threshold))

    def _subset(self, places: Tensor) -> Chosen:
        """Return the selected entries at the given positions within this selection."""
        return Chosen(entries(self.indices, places), entries(self.magnitudes, places))


def above(x: Tensor, threshold: float) -> Chosen:
    """Return the entries of x, of shape (d,), whose absolute values exceed a threshold; one pass."""
    if kernels.usable(x):
        from quorate.exchange.encoding.kernels import above as finding

        return Chosen(*finding.above(x, threshold))
    if x.device.type != "cpu":
        return plain_above(x, threshold)
    indices, magnitudes, mask = [], [], np.empty(min(_PIECE, len(x)), np.bool_)
    for start, piece in _magnitudes(x):
        (found,) = np.greater(piece, threshold, out=mask[: len(piece)]).nonzero()
        if len(found):
            magnitudes.append(piece[found])
            found += start
            indices.append(found)
    if not indices:
        return Chosen(torch.empty(0, dtype=torch.int64, device="cpu"), x.new_empty(0, dtype=_compute_dtype(x)))
    return Chosen(torch.from_numpy(np.concatenate(indices)), torch.from_numpy(np.concatenate(magnitudes)))


def move_and_find_above(x: Tensor, update: Tensor, threshold: float) -> Chosen:
    """Add an update to x, set the update to zero, and return `above(x, threshold)`; one pass over both.

    Args:
        x: the vector (d,): float32, contiguous, on the CPU.
        update: the vector to add, of the same form as x.
        threshold: a finite float32, at least 0. Unlike in `above`, NaN exceeds it.
    """
    sums, added = _to_numpy(x), _to_numpy(update)
    # Without their signs, the bits of floating-point numbers are ordered like their values, and NaN is the largest.
    limit = np.float32(threshold).view(np.int32)
    magnitudes, mask = np.empty(min(_PIECE, len(x)), np.int32), np.empty(min(_PIECE, len(x)), np.bool_)
    flags = np.empty(-(-len(x) // 8), np.uint8)  # one bit for each entry
    for start in range(0, len(x), _PIECE):
        piece, addend = sums[start : start + _PIECE], added[start : start + _PIECE]
        with np.errstate(over="ignore", invalid="ignore"):
            np.add(piece, addend, out=piece)
        addend.view(np.uint8).fill(0)
        np.bitwise_and(piece.view(np.int32), 0x7FFFFFFF, out=magnitudes[: len(piece)])
        np.greater(magnitudes[: len(piece)], limit, out=mask[: len(piece)])
        flags[start // 8 : (start + _PIECE) // 8] = np.packbits(mask[: len(piece)])
    occupied = np.flatnonzero(flags != 0)
    bits = np.flatnonzero(np.unpackbits(flags[occupied]).view(np.bool_))
    indices = 8 * occupied[bits >> 3] + (bits & 7)
    return Chosen(torch.from_numpy(indices), torch.from_numpy(np.abs(sums[indices])))


def plain_above(x: Tensor, threshold: float) -> Chosen:
    """Return the entries of x whose absolute values exceed a threshold; the plain torch reference for `above`."""
    index = (x.abs() > threshold).nonzero()[:, 0]
    return Chosen(index, x[index].abs().to(_compute_dtype(x)))


def largest(x: Tensor, k: int) -> Chosen:
    """Return exactly the k entries with the largest absolute values; ties are broken arbitrarily. See `at_least`."""
    return keep_largest(at_least(x, k), k)


def at_least(x: Tensor, k: int) -> Chosen:
    """Return the k largest-magnitude entries of x, or a few more; no other entry is larger than any of them.

    A threshold that slightly more than k entries should exceed is estimated from a sample. If fewer exceed it, the k
    largest are found without a threshold. This takes one pass and O(k) memory, unless the estimate is too high: then
    two or three passes, and memory of the size of x.

    Args:
        x: the vector, of shape (d,).
        k: the minimum number of entries, from 0 to d.
    """
    d, sample = len(x), strided_sample(x, _SAMPLE)
    expected = k * len(sample) / d if d else 0.0
    rank = math.ceil(expected + _SURE * math.sqrt(expected) + _SURE)
    if k and k < _DENSE * d and rank <= len(sample):
        threshold = kth_largest_magnitude(sample, rank)
        candidates = above(x, threshold)
        if len(candidates.indices) >= k:
            return candidates
        if threshold == 0:
            return _pad_with_zeros(candidates, k)
    if x.device.type != "cpu":
        return plain_largest(x, k)
    magnitudes = np.abs(_to_numpy(x))
    magnitudes[np.isnan(magnitudes)] = np.inf
    places = _largest_places(magnitudes, k)
    return Chosen(torch.from_numpy(places), torch.from_numpy(magnitudes[places]))


def plain_largest(x: Tensor, k: int) -> Chosen:
    """Return the k largest-magnitude entries of x by `torch.topk`; the plain reference for `largest`."""
    index = x.abs().topk(k).indices.sort().values
    return Chosen(index, x[index].abs().to(_compute_dtype(x)))


def keep_largest(chosen: Chosen, k: int) -> Chosen:
    """Keep the k largest of the selected entries, or all if there are at most k; ties are broken arbitrarily."""
    if len(chosen.indices) <= k:
        return chosen
    if chosen.magnitudes.device.type != "cpu":
        return chosen._subset(chosen.magnitudes.topk(k, sorted=False).indices.sort().values)
    return chosen._subset(torch.from_numpy(_largest_places(chosen.magnitudes.numpy(), k)))


def strided_sample(x: Tensor, size: int, offset: int = 0, part: int = _THINNED) -> Tensor:
    """Return a view of evenly spaced entries of x (d,), as a sample.

    Args:
        size: approximate size of the sample, at most d / part; the stride is a prime, so that it is no multiple of the
            length of a layer's rows.
        offset: the index of the first entry, modulo the stride.
    """
    size = min(size, len(x) // part)
    stride = _prime_up_to(len(x) // size) if size else 1
    return x[offset % stride :: stride] if size else x[:0]


def kth_largest_magnitude(sample: Tensor, rank: int) -> float:
    """Return the rank-th largest absolute value of a sample (m,); rank from 1 to m."""
    if sample.device.type != "cpu":
        return float(sample.abs().topk(rank).values[-1])
    return _kth_largest(np.abs(_to_numpy(sample)), rank)


def entries(x: Tensor, places: Tensor) -> Tensor:
    """Return x[places], for x of shape (d,) and places (m,), int64, on x's device."""
    if x.device.type != "cpu" or x.dtype == torch.bfloat16:  # numpy has no bfloat16
        return x[places]
    return torch.from_numpy(x.detach().numpy()[places.numpy()])


def take(x: Tensor, places: Tensor) -> Tensor:
    """Return x[places], and set these entries to zero; see `entries` for the shapes. Places must be distinct."""
    if kernels.usable(x):
        from quorate.exchange.encoding.kernels import take as taking

        return taking.take(x, places)
    taken = x[places]
    x[places] = 0
    return taken


def moments(x: Tensor) -> tuple[float, float]:
    """Return mean and standard deviation of x, of shape (d,), d > 0; one pass."""
    d = len(x)
    if kernels.usable(x):
        from quorate.exchange.encoding.kernels import sums

        total, square = sums.moments(x)
    elif x.device.type != "cpu":
        wide = x.to(_compute_dtype(x))
        total, square = float(wide.sum()), float(torch.dot(wide, wide))
    else:
        total = square = 0.0
        for _, piece in _pieces(x):
            total += float(np.einsum("i->", piece))
            square += float(np.einsum("i,i->", piece, piece))
    mean = total / d
    return mean, math.sqrt(max(0.0, square / d - mean * mean))


def mean_and_largest_magnitude(x: Tensor) -> tuple[float, float]:
    """Return the mean and the largest of the absolute values of x, of shape (d,), d > 0; one pass."""
    if kernels.usable(x):
        from quorate.exchange.encoding.kernels import sums

        total, top = sums.magnitudes(x)
        return total / len(x), top
    if x.device.type != "cpu":
        wide = x.to(_compute_dtype(x)).abs()
        return float(wide.mean()), float(wide.max())
    total = top = 0.0
    for _, piece in _magnitudes(x):
        total += float(piece.sum())
        top = max(top, float(piece.max()))
    return total / len(x), top


def largest_of_blocks(x: Tensor, block: int) -> Tensor:
    """Return the index of the largest absolute value of each block of `block` entries; one pass.

    The last block may be shorter.

    Returns:
        (ceil(d / block),), int64, ascending; among equal ones, any.
    """
    d, whole = len(x), len(x) // block
    if kernels.usable(x, block):
        from quorate.exchange.encoding.kernels import blocks

        return blocks.largest_of_blocks(x, block)
    if x.device.type != "cpu":
        inside = x[: whole * block].reshape(whole, block).abs().argmax(dim=1)
    else:
        at_once, positions = max(1, _PIECE // block), [np.empty(0, np.int64)]
        for start in range(0, whole, at_once):
            rows = _to_numpy(x[start * block : min(whole, start + at_once) * block])
            positions.append(np.abs(rows).reshape(-1, block).argmax(axis=1))
        inside = torch.from_numpy(np.concatenate(positions))
    index = inside + torch.arange(0, whole * block, block, device=x.device)
    if whole * block < d:
        index = torch.cat([index, whole * block + x[whole * block :].abs().argmax().reshape(1)])
    return index


def _pad_with_zeros(chosen: Chosen, k: int) -> Chosen:
    """Extend a selection of all non-zero entries to k entries, by adding the first entries that are zero."""
    index, magnitude = chosen
    free = torch.ones(k, dtype=torch.bool, device=index.device)
    free[index[index < k]] = False
    zeros = free.nonzero()[: k - len(index), 0]
    both, order = torch.cat([index, zeros]).sort()
    return Chosen(both, torch.cat([magnitude, magnitude.new_zeros(len(zeros))])[order])


def _true_indices(mask: Tensor) -> Tensor:
    return torch.from_numpy(np.flatnonzero(mask.numpy())) if mask.device.type == "cpu" else mask.nonzero()[:, 0]


def _largest_places(magnitudes: Array, k: int) -> npt.NDArray[np.int64]:
    """Return the indices of the k largest values, ascending; the array must not contain NaN."""
    if not k:
        return np.empty(0, np.int64)
    least = _kth_largest(magnitudes, k)
    keep = magnitudes > least
    equal = np.flatnonzero(magnitudes == least)
    keep[equal[: k - int(np.count_nonzero(keep))]] = True
    return np.flatnonzero(keep)


def _kth_largest(values: Array, k: int) -> float:
    return float(np.partition(values, len(values) - k)[len(values) - k])


def _prime_up_to(number: int) -> int:
    """Return the largest prime not above a number, or 1."""
    while number > 3 and any(number % each == 0 for each in range(2, math.isqrt(number) + 1)):
        number -= 1
    return max(1, number)


def _compute_dtype(x: Tensor) -> torch.dtype:
    """Return the dtype to compute in: x's own if it is float32 or float64, otherwise float32."""
    return x.dtype if x.dtype in (torch.float32, torch.float64) else torch.float32


def _to_numpy(x: Tensor) -> Array:
    """Convert a CPU tensor to NumPy, casting to float32 unless its dtype is float32 or float64."""
    array: Array = x.detach().to(_compute_dtype(x)).numpy()
    return array


def _pieces(x: Tensor) -> Iterator[tuple[int, Array]]:
    """Yield (start offset, numpy chunk) for cache-sized chunks of x, in at least float32."""
    if x.dtype == _compute_dtype(x):
        array = _to_numpy(x)
        yield from ((start, array[start : start + _PIECE]) for start in range(0, len(x), _PIECE))
    else:
        yield from ((start, _to_numpy(x[start : start + _PIECE])) for start in range(0, len(x), _PIECE))


def _magnitudes(x: Tensor) -> Iterator[tuple[int, Array]]:
    """Yield (start offset, absolute values) for each chunk of x, reusing one buffer."""
    memory: Array | None = None
    for start, piece in _pieces(x):
        if memory is None:
            memory = np.empty_like(piece)
        yield start, np.abs(piece, out=memory[: len(piece)])

"""Coding of the indices of a sparse vector's entries: int32, or Elias-Fano coding if that is shorter.

The choice follows from the number of entries and d, so it is not sent. Elias-Fano coding splits an index into low bits,
which are stored as they are, and high bits, whose differences are stored in unary. It is within half a bit of the
shortest code for random indices: 12 bits instead of 32 where one in 1,000 entries is chosen.

Source: Elias, "Efficient storage and retrieval by content and address of static files", Journal of the ACM 21(2), 1974.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from quorate.core.errors import QuorateError

DTYPE = torch.uint8
LARGEST = 1 << 31
"""The largest number of entries of a vector, so that an index fits into int32."""


def size(count: int, d: int) -> int:
    """Return the bytes of `count` encoded indices below d; each further index takes at most 4 bytes more."""
    return min(4 * count, _low_bytes(count, d) + _high_bytes(count, d))


def encode(indices: Tensor, d: int) -> Tensor:
    """Encode sorted indices as bytes: as int32, or by Elias-Fano coding if that is shorter.

    Args:
        indices: the indices (k,), int64: ascending, distinct, and below d.
        d: the length of the vector, at most `LARGEST`.

    Returns:
        (size(k, d),), uint8, on the CPU.
    """
    count, numbers = len(indices), indices.cpu().numpy()
    if 4 * count <= _low_bytes(count, d) + _high_bytes(count, d):
        return torch.from_numpy(numbers.astype("<i4").view(np.uint8))
    low = _low_bits(count, d)
    ones = np.zeros(_high_bits(count, d), np.uint8)
    ones[(numbers >> low) + np.arange(count)] = 1
    parts = [np.packbits(ones, bitorder="little")]
    if low:
        parts.append(_pack_array(numbers, low))
    return torch.from_numpy(np.concatenate(parts))


def decode(coded: Tensor, count: int, d: int) -> Tensor:
    """Decode and validate `count` indices below d; memory is bounded by `count` and d, whatever the bytes are.

    Returns:
        The indices (count,), int64: ascending, distinct, and below d.

    Raises:
        QuorateError: if the bytes don't encode such indices.
    """
    if not 0 <= count <= d <= LARGEST or coded.dtype != DTYPE or coded.shape != (size(count, d),):
        raise QuorateError(
            f"{count} indices below {d} can't be encoded by {coded.dtype}{list(coded.shape)}: the message is damaged"
        )
    found = _decode_unchecked(coded.cpu().numpy(), count, d)
    if len(found) != count or (count and (found[0] < 0 or found[-1] >= d or (np.diff(found) <= 0).any())):
        raise QuorateError(f"a message's indices are not {count} different ones below {d}: the message is damaged")
    return torch.from_numpy(found)


def _decode_unchecked(coded: npt.NDArray[np.uint8], count: int, d: int) -> npt.NDArray[np.int64]:
    """Decode int32 or Elias-Fano indices without validating them; empty if the count of high bits is wrong."""
    if 4 * count <= _low_bytes(count, d) + _high_bytes(count, d):
        return np.frombuffer(coded.tobytes(), "<i4").astype(np.int64)
    low, split = _low_bits(count, d), _high_bytes(count, d)
    ones = np.flatnonzero(np.unpackbits(coded[:split], bitorder="little"))
    if len(ones) != count:
        return np.empty(0, np.int64)
    indices = (ones - np.arange(count)) << low
    if low:
        indices |= _unpack_array(coded[split:], count, low)
    return indices


def pack_integers(numbers: Tensor, bits: int) -> Tensor:
    """Pack the lowest `bits` bits of each integer into bytes.

    Args:
        numbers: non-negative integers (k,), int64.
        bits: bits per integer, from 1 to 32.

    Returns:
        (ceil(k * bits / 8),), uint8, on the CPU.
    """
    return torch.from_numpy(_pack_array(numbers.cpu().numpy(), bits))


def unpack_integers(coded: Tensor, count: int, bits: int) -> Tensor:
    """Unpack `count` integers of `bits` bits each from bytes, as an int64 tensor on the CPU."""
    return torch.from_numpy(_unpack_array(coded.cpu().numpy(), count, bits))


def _pack_array(numbers: npt.NDArray[np.int64], bits: int) -> npt.NDArray[np.uint8]:
    """Pack the lowest `bits` bits of each number into bytes, least significant bit first."""
    each = (numbers.astype(np.uint32)[:, None] >> np.arange(bits, dtype=np.uint32)) & 1
    return np.packbits(each.astype(np.uint8).reshape(-1), bitorder="little")


def _unpack_array(coded: npt.NDArray[np.uint8], count: int, bits: int) -> npt.NDArray[np.int64]:
    """Unpack `count` integers of `bits` bits each from the bytes that `_pack_array` returned."""
    each = np.unpackbits(coded, count=count * bits, bitorder="little").reshape(count, bits)
    return each.astype(np.int64) @ (1 << np.arange(bits, dtype=np.int64))


def _low_bits(count: int, d: int) -> int:
    """Return how many low bits of each index Elias-Fano coding stores verbatim."""
    return max(0, (d // count).bit_length() - 1) if count else 0


def _high_bits(count: int, d: int) -> int:
    """Return the length in bits of the unary-coded high parts of all indices in Elias-Fano coding."""
    return count + (d >> _low_bits(count, d)) + 1


def _low_bytes(count: int, d: int) -> int:
    """Return the bytes of the low parts of all indices in Elias-Fano coding."""
    return (count * _low_bits(count, d) + 7) // 8


def _high_bytes(count: int, d: int) -> int:
    """Return the bytes of the unary-coded high parts of all indices in Elias-Fano coding."""
    return (_high_bits(count, d) + 7) // 8

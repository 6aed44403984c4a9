"""Lossless delta compression of checkpoints: each is stored as its difference from an earlier one.

Numbers that have changed little have the same sign, exponent and leading digits, so that exclusive or makes these bits
zero. Bytes of equal significance are grouped and compressed together; the least significant half is noise, and is
stored uncompressed.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping

import numpy as np
import torch
from torch import Tensor

from quorate.core.errors import DataError
from quorate.proofs.state import State

_LEVEL = 1  # of compression: higher levels take several times as long for 1 % less


def encode(state: State, base: State) -> dict[str, Tensor]:
    """Compress a state losslessly as its XOR difference from a base with the same names, dtypes and shapes.

    Returns:
        Byte tensors (n,), uint8, keyed by element size and byte position.
    """
    delta = {}
    for size, names in _names_by_size(base).items():
        planes = _byte_planes(state, names) ^ _byte_planes(base, names)
        for place, content in enumerate(planes):
            packed = zlib.compress(content, _LEVEL) if 2 * place >= len(planes) else b""
            stored = np.frombuffer(packed, np.uint8) if 0 < len(packed) < len(content) else content
            delta[f"{size}/{place}"] = torch.from_numpy(stored.copy())
    return delta


def decode(delta: Mapping[str, Tensor], base: State) -> dict[str, Tensor]:
    """Reconstruct a state from its difference and the base; uses no more memory than the base, whatever the input.

    Raises:
        DataError: if it is not a valid difference from this base.
    """
    state = dict[str, Tensor]()
    for size, names in _names_by_size(base).items():
        planes = _byte_planes(base, names)
        for place, content in enumerate(planes):
            content ^= _decompress_plane(delta.get(f"{size}/{place}"), len(content))
        flat, first = torch.from_numpy(np.ascontiguousarray(planes.T).reshape(-1)), 0
        for name in names:
            like = base[name]
            last = first + like.numel() * like.element_size()
            state[name] = flat[first:last].view(like.dtype).view(like.shape).clone()
            first = last
    return state


def _decompress_plane(stored: Tensor | None, length: int) -> np.ndarray[tuple[int], np.dtype[np.uint8]]:
    """Return a stored byte plane of exactly `length` bytes, decompressing it if needed.

    `DataError` is raised if the plane is invalid.
    """
    if stored is None or stored.dtype != torch.uint8 or stored.dim() != 1 or len(stored) > length:
        raise DataError("a tensor of the difference is missing or of another type")
    if len(stored) == length:
        return stored.numpy()
    try:
        decompressor = zlib.decompressobj()
        content = decompressor.decompress(stored.numpy().data, length + 1)
    except zlib.error as error:
        raise DataError(f"the difference is damaged: {error}") from error
    if len(content) != length or not decompressor.eof:
        raise DataError("the difference was computed from a checkpoint of another size")
    return np.frombuffer(content, np.uint8)


def _names_by_size(state: State) -> dict[str, list[str]]:
    """Group the sorted tensor names by element size in bytes."""
    names: dict[str, list[str]] = {}
    for name in sorted(state):
        names.setdefault(str(state[name].element_size()), []).append(name)
    return names


def _byte_planes(state: State, names: list[str]) -> np.ndarray[tuple[int, int], np.dtype[np.uint8]]:
    """Return the bytes of the named tensors grouped by significance, as (element size, number of elements)."""
    flat = torch.cat([state[name].contiguous().reshape(-1).view(torch.uint8) for name in names]).numpy()
    return np.ascontiguousarray(flat.reshape(-1, state[names[0]].element_size()).T)

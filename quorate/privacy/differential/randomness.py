"""Sources of random bytes for noise: the operating system's generator, or a stream derived from a key.

Noise protects a client only as long as nobody can predict it, so `os.urandom` is the source wherever real data are
protected. In a simulation, a key derived from the seed replaces it, so that one seed gives one result.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from hashlib import shake_256

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

Randomness = Callable[[int], bytes]
"""A function that returns the requested number of random bytes."""

_BLOCK = 1 << 14  # bytes
_UNIT = 2.0**-53


def system_randomness(*names: str | int) -> Randomness:
    """Return the operating system's random generator; the purpose names are ignored."""
    return os.urandom


def keyed_stream(key: bytes, *names: str | int) -> Randomness:
    """Return a deterministic stream of random bytes from a key, by SHAKE-256; different names give separate streams.

    Args:
        key: 32 random bytes; anyone who knows them can compute the noise, and subtract it.
    """
    prefix = shake_256(key + repr(names).encode()).digest(32)
    number, rest = 0, b""

    def read(count: int) -> bytes:
        """Return the next `count` bytes of the stream."""
        nonlocal number, rest
        parts, missing = [rest], count - len(rest)
        while missing > 0:
            parts.append(shake_256(prefix + number.to_bytes(8, "big")).digest(_BLOCK))
            number, missing = number + 1, missing - _BLOCK
        content = b"".join(parts)
        rest = content[count:]
        return content[:count]

    return read


def shuffle_entries(values: Tensor, random: Randomness) -> Tensor:
    """Return a tensor's entries in a random order that is determined by the given source of random bytes."""
    keys = np.frombuffer(random(8 * values.numel()), dtype="<u8")
    return values.reshape(-1)[torch.from_numpy(keys.argsort(kind="stable"))].view_as(values)


def uniform(count: int, random: Randomness) -> NDArray[np.float64]:
    """Return uniform numbers in (0, 1], multiples of 2^-53."""
    whole = (np.frombuffer(random(8 * count), dtype="<u8") >> np.uint64(11)) + np.uint64(1)
    numbers: NDArray[np.float64] = whole.astype(np.float64) * _UNIT
    return numbers


def normal(count: int, random: Randomness) -> NDArray[np.float64]:
    """Return standard normal numbers by the Box-Muller transform; none exceeds 8.6."""
    half = (count + 1) // 2
    radius = np.sqrt(-2 * np.log(uniform(half, random)))
    angle = 2 * np.pi * uniform(half, random)
    return np.concatenate([radius * np.cos(angle), radius * np.sin(angle)])[:count]

"""Hash functions that map an embedding row's id to its server, its hash table slot, and its initial values.

Source: Steele, Lea and Flood, "Fast splittable pseudorandom number generators", OOPSLA 2014, section 5, whose function
mix64 is used here in its variant 13 by Stafford; as a function of a counter, not of a state.
"""

from __future__ import annotations

import math

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from quorate.core.prng import Rand

_SERVER = 1  # seed of the hash that assigns a row to a server
_STEP = 0x9E3779B97F4A7C15
_FACTORS = 0xBF58476D1CE4E5B9, 0x94D049BB133111EB
_UNIFORMS, _RANGE = 4, 1 << 16  # a normal number is a sum of 4 uniform ones of 16 bits
_MEAN = _UNIFORMS * (_RANGE - 1) / 2
_DEVIATION = math.sqrt(_UNIFORMS * (_RANGE**2 - 1) / 12)


def mix64(z: NDArray[np.uint64]) -> NDArray[np.uint64]:
    """Apply SplitMix64's bit mixing function to an array, in place, and return it."""
    for shift, factor in zip((30, 27), _FACTORS, strict=True):
        z ^= z >> np.uint64(shift)
        z *= np.uint64(factor)
    z ^= z >> np.uint64(31)
    return z


def _hash_to_uint64(ids: Tensor, seed: int) -> NDArray[np.uint64]:
    """Return a seeded 64-bit hash of each id."""
    return mix64(ids.numpy().view(np.uint64) + np.uint64((seed * _STEP + _STEP) % (1 << 64)))


def hash_ids(ids: Tensor, seed: int) -> Tensor:
    """Return a hash, int64 from 0 to 2**63 - 1, of each id; each seed gives an independent hash function.

    Args:
        ids: (n,), int64, on the CPU.
    """
    return torch.from_numpy((_hash_to_uint64(ids, seed) >> np.uint64(1)).view(np.int64))


def hashed_normal(ids: Tensor, columns: int, rand: Rand) -> Tensor:
    """Return approximately standard normal values (n, columns), float32, each determined by its id and column.

    Each is the sum of four uniform numbers, so that none exceeds 3.47, and the bits are the same on every machine.

    Args:
        ids: (n,), int64, on the CPU.
    """
    steps = np.arange(1, columns + 1, dtype=np.uint64) * np.uint64(_STEP)
    z = mix64(_hash_to_uint64(ids, rand.seed)[:, None] + steps)
    total = (z & np.uint64(_RANGE - 1)).astype(np.float64)
    for part in range(1, _UNIFORMS):
        total += (z >> np.uint64(16 * part)) & np.uint64(_RANGE - 1)
    return torch.from_numpy(((total - _MEAN) / _DEVIATION).astype(np.float32))


def find_distinct(ids: Tensor) -> tuple[Tensor, Tensor]:
    """Compute `torch.unique(ids, return_inverse=True)` for non-negative ids, several times faster.

    Each id is packed with its position into one number, because numpy sorts numbers much faster than indices.
    """
    flat, shift = ids.numpy().reshape(-1), ids.numel().bit_length()
    if not len(flat) or int(flat.max()).bit_length() + shift > 63:
        distinct, inverse = torch.unique(ids, return_inverse=True)
        return distinct, inverse
    keys = flat << shift
    keys |= np.arange(len(flat))
    keys.sort()
    ordered, places = keys >> shift, np.empty(len(flat), np.int64)
    starts = np.append(0, np.flatnonzero(ordered[1:] != ordered[:-1]) + 1)
    keys &= (1 << shift) - 1
    places[keys] = np.repeat(np.arange(len(starts)), np.diff(starts, append=len(flat)))
    return torch.from_numpy(ordered[starts]), torch.from_numpy(places).view(ids.shape)


def split_by_server(ids: Tensor, servers: int, by_remainder: bool = False) -> tuple[tuple[Tensor, ...], Tensor]:
    """Assign each row to one of the servers.

    Args:
        ids: (n,), int64, ascending.
        by_remainder: whether to assign by the id itself modulo the number of servers, instead of by its hash.

    Returns:
        Each server's ids, ascending, and the position (n,) of each id in their concatenation.
    """
    if servers == 1:
        return (ids,), torch.arange(len(ids))
    server = (ids if by_remainder else hash_ids(ids, _SERVER)) % servers
    order = torch.argsort(server, stable=True)
    places = torch.empty_like(order)
    places[order] = torch.arange(len(ids))
    return ids[order].split(torch.bincount(server, minlength=servers).tolist()), places

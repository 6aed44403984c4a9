"""Reads single samples of any `Data` through `take`, to hash them or to hold them as two tensors."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor

from quorate.core.digests import tensor_digest
from quorate.core.errors import DataError
from quorate.core.prng import Rand
from quorate.tasks.data import Data

_MOST_BYTES = 1 << 30  # of stacked inputs
_PROBED = 16  # samples that are read twice


def read_sample(data: Data, position: int, seed: int = 0) -> tuple[Any, Any]:
    """Return the inputs and targets of one sample as a batch, so that no other sample affects its padding."""
    return data.take(torch.tensor([position]), Rand(seed), ("sample",))


def is_one_row(value: Any) -> bool:
    """Return whether a value is a tensor of shape (1, ...)."""
    return isinstance(value, Tensor) and value.shape[:1] == (1,)


class _Column:
    """Collects rows, as long as they can be stacked."""

    def __init__(self, count: int) -> None:
        self._count = count
        self.rows: Tensor | None = None

    def add(self, number: int, row: Any) -> None:
        if not is_one_row(row) or row.nbytes * self._count > _MOST_BYTES:
            self.rows = None
            return
        if number == 0:
            self.rows = torch.empty(self._count, *row.shape[1:], dtype=row.dtype)
        if self.rows is not None and self.rows.shape[1:] == row.shape[1:]:
            self.rows[number] = row[0]
        else:
            self.rows = None


def stack_samples(data: Data, positions: Tensor) -> tuple[Tensor | None, Tensor | None]:
    """Return the inputs and the targets (k, ...) at `positions` (k,), with one fixed draw of random transforms.

    Either is None unless all samples have one tensor of the same shape for it, and these take at most 1 GiB.
    """
    if data.in_memory:
        return data.x[positions], data.y[positions]
    inputs = _Column(len(positions))
    targets = _Column(len(positions))
    for number, position in enumerate(positions.tolist()):
        x, y = read_sample(data, position)
        inputs.add(number, x)
        targets.add(number, y)
    return inputs.rows, targets.rows


def load_into_memory(data: Data) -> Data:
    """Return the samples as two tensors if they can be stacked, and otherwise as they are."""
    if data.in_memory:
        return data
    x, y = stack_samples(data, torch.arange(len(data)))
    if x is None or y is None:
        return data
    return Data(x, y, data.key, data.sampling_weights)


def digest_batch(value: Any) -> bytes:
    """Return the SHA-256 digest of what a `collate_fn` has returned, or of a part of it."""
    if isinstance(value, Tensor):
        return tensor_digest(value.to_dense())
    if isinstance(value, np.ndarray | np.generic):
        return digest_batch(value.tolist())
    if isinstance(value, Mapping):
        content = b"mapping" + b"".join(sorted(map(digest_batch, value.items())))
    elif isinstance(value, tuple | list):
        content = b"sequence" + b"".join(map(digest_batch, value))
    elif isinstance(value, str | bytes | int | float | None):
        content = b"value" + repr(value).encode()
    elif isinstance(value, type):
        content = b"type" + value.__name__.encode()
    else:  # a batch of the user's own class
        content = b"object" + digest_batch(value.__getstate__())
    return hashlib.sha256(content).digest()


def varies(data: Data, positions: Tensor, second_seed: int) -> bool:
    """Return whether one of a few samples among `positions` differs when read with the seeds 0 and `second_seed`."""
    if data.in_memory:
        return False
    for position in positions[:: max(1, len(positions) // _PROBED)].tolist():
        if digest_batch(read_sample(data, position)) != digest_batch(read_sample(data, position, second_seed)):
            return True
    return False


def require_repeatable(data: Data, positions: Tensor | None = None) -> None:
    """Raise `DataError` if samples depend on more than the seed, so that honest work would look like a forgery."""
    if positions is None:
        positions = torch.arange(len(data))
    if varies(data, positions, second_seed=0):
        raise DataError(
            "a sample differs when it is read again with the same seed, so nobody could recompute this training",
            "let the data set and `collate_fn` draw from the global generator of torch, NumPy or `random`, and keep no"
            " state",
        )

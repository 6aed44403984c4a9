"""Vectorised feature hashing of whole columns, with the same result on every machine and in every version.

The hash functions of polars may change between its versions, so that a stored model would lose its meaning. Here, the
UTF-8 bytes of a value are taken eight at a time, little-endian, and each word is mixed into the hash of the column's
name by SplitMix64's function; see `quorate.tasks.embeddings.row_hashing`.
"""

from __future__ import annotations

import re

import numpy as np
import polars as pl
from numpy.typing import NDArray

from quorate.tasks.embeddings.row_hashing import mix64
from quorate.tasks.readers.hashing import feature_id

_WORD = 8  # bytes
_MASKS = np.array([(1 << 8 * length) - 1 for length in range(_WORD + 1)], np.uint64)
_STEPS, _LARGE, _MISSING = 8, 100, 1 << 40  # bins: per unit up to 2, the first one above 2, that of missing values


def fold_name(name: str) -> str:
    """Return the text by which a column is hashed and sorted. Stored models depend on it, so it can't be normalized."""
    return re.sub(r"[\W_]", "", name.lower())


def hash_name(name: str) -> np.uint64:
    """Hash a column's name, to get the seed for hashing that column's values."""
    return np.uint64(feature_id(fold_name(name), ""))


def hash_texts(texts: pl.Series, seeds: NDArray[np.uint64]) -> NDArray[np.uint64]:
    """Return the hashes (columns, n) of texts; a missing value is the empty text.

    Args:
        texts: (columns * n,), one column after the other.
        seeds: (columns, 1).
    """
    lengths = texts.str.len_bytes().fill_null(0).to_numpy().astype(np.int64)
    joined = texts.str.join("").cast(pl.Binary).item() + bytes(_WORD)
    words = np.ndarray(len(joined) - _WORD + 1, "<u8", joined, strides=(1,))  # one begins at every byte
    starts = np.cumsum(lengths) - lengths
    first = words[starts] & _MASKS.take(lengths, mode="clip")
    hashes = mix64((first.reshape(len(seeds), -1) ^ seeds).reshape(-1))
    longer, done = np.flatnonzero(lengths > _WORD), _WORD
    while len(longer):
        left = lengths[longer] - done
        hashes[longer] = mix64(hashes[longer] ^ (words[starts[longer] + done] & _MASKS.take(left, mode="clip")))
        longer, done = longer[left > _WORD], done + _WORD
    return hashes.reshape(len(seeds), -1)


def hash_numbers(values: NDArray[np.float64], seeds: NDArray[np.uint64]) -> NDArray[np.uint64]:
    """Return the hashes (columns, n) of the bins of numbers.

    From -2 to 2, a bin is an eighth wide. Beyond, it is given by the sign and by floor(log(|value|)^2), as in
    `quorate.tasks.readers.click_logs.read_criteo`. Missing values have a bin of their own.

    Args:
        values: (columns, n), finite, or NaN where they are missing.
        seeds: (columns, 1).
    """
    sizes = np.abs(values)
    large = np.copysign(_LARGE + np.floor(np.square(np.log(np.fmax(sizes, 2)))), values)
    bins = np.where(sizes > 2, large, np.fmin(np.floor(np.clip(values, -2, 2) * _STEPS), _MISSING))
    return mix64(bins.astype(np.int64).view(np.uint64) ^ seeds)

"""Feature hashing: a feature's name and value determine its row in a table, on every machine and in every run.

Features can collide; the larger the table, the fewer do. Unlike in the source, there are no signs.

Source: Weinberger, Dasgupta, Langford, Smola and Attenberg, "Feature hashing for large scale multitask learning",
ICML 2009, section 2.
"""

from __future__ import annotations

from hashlib import blake2b

from quorate.core.errors import RecipeError

MAX_BITS = 62  # so that a row is a positive int64


def feature_id(field: str, value: str) -> int:
    """Return the hash of a feature, in 0 ... 2**64 - 1: BLAKE2b of `field=value` in UTF-8, little-endian.

    Args:
        field: the feature's name, without `=`, e.g. "C14".
        value: any text; an empty one is a missing value.
    """
    return int.from_bytes(blake2b(f"{field}={value}".encode(), digest_size=8).digest(), "little")


def feature_row(field: str, value: str, bits: int) -> int:
    """Return the row of a feature in a table of 2**bits rows: its hash modulo the size of the table."""
    return feature_id(field, value) & ((1 << bits) - 1)


def require_bits(bits: int, maximum: int = MAX_BITS) -> None:
    """Validate `bits`, the base-2 logarithm of a hash table's number of rows.

    Raises:
        RecipeError: if bits is less than 1 or more than `maximum`.
    """
    if not 1 <= bits <= maximum:
        raise RecipeError(f"a table has 2**bits rows, with `bits` from 1 to {maximum}; got {bits}", "bits = 16")

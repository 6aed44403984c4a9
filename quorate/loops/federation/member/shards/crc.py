"""Joins the CRC-32s of consecutive byte strings, as zlib's `crc32_combine` does, which Python lacks.

A CRC is a polynomial over GF(2), whose highest bit is the coefficient of x^0. Appending n bytes multiplies the earlier
bytes' part in it by x^(8 n).
"""

from __future__ import annotations

from functools import cache

_POLYNOMIAL = 0xEDB88320
_ONE = 1 << 31


def _multiply(first: int, second: int) -> int:
    product = 0
    for power in range(32):
        if first & (_ONE >> power):
            product ^= second
        second = (second >> 1) ^ (_POLYNOMIAL if second & 1 else 0)
    return product


@cache
def _raise_x(power: int) -> int:
    if power < 32:
        return _ONE >> power
    return _multiply(_raise_x(power // 2), _raise_x(power - power // 2))


def join_crcs(first: int, second: int, second_bytes: int) -> int:
    """Return the CRC-32 of two byte strings, given that of each, and the length of the second one."""
    return _multiply(_raise_x(8 * second_bytes), first) ^ second

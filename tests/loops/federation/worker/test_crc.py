"""The CRC of a sharded model is that of its whole bytes."""

from __future__ import annotations

import random
import zlib

import pytest

from quorate.loops.federation.member.shards.crc import join_crcs


@pytest.mark.parametrize("length", [0, 1, 3, 4, 5, 1000, 123_457])
def test_joined_crcs_equal_that_of_zlib(length):
    generator = random.Random(length)
    first = generator.randbytes(77)
    second = generator.randbytes(length)
    assert join_crcs(zlib.crc32(first), zlib.crc32(second), length) == zlib.crc32(first + second)

from __future__ import annotations

import numpy as np
import pytest

from quorate.privacy.two_party.transfer_extension import transpose_bits
from tests.privacy.two_party.parties import Parties


def test_bits_are_transposed_as_numpy_does():
    rows = np.random.default_rng(0).integers(0, 256, (128, 5), np.uint8)
    expected = np.packbits(np.unpackbits(rows, axis=1, bitorder="little").T, axis=1, bitorder="little")
    assert transpose_bits(rows).tobytes() == expected.tobytes()


@pytest.mark.parametrize("shape", [(1,), (3, 7), (256,)])
def test_the_receiver_gets_the_block_of_its_choice_and_no_block_repeats(shape):
    both, choices, seen = Parties(), np.random.default_rng(0).integers(0, 2, shape, np.uint64), set()
    for _ in range(2):
        chosen = both.receiver.transfer(choices)
        both.to_owner()
        zero = both.sender.transfer(shape)
        assert np.array_equal(chosen, zero ^ (choices[..., None] * both.sender.delta))
        seen |= {block.tobytes() for block in zero.reshape(-1, 2)}
    assert len(seen) == 2 * choices.size

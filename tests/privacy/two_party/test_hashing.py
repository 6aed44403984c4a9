from __future__ import annotations

from hashlib import sha256

import numpy as np
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from quorate.privacy.two_party.hashing import BlockHash

KEY = bytes(range(16))
BLOCK = np.frombuffer(bytes.fromhex("00112233445566778899aabbccddeeff"), np.uint64)


def tmmo(block, tweak):
    """Return the paper's function, computed on Python's integers."""

    def aes(number):
        encryptor = Cipher(algorithms.AES(KEY), modes.ECB()).encryptor()
        return int.from_bytes(encryptor.update(number.to_bytes(16, "little")), "little")

    permuted = aes(int.from_bytes(block.tobytes(), "little"))
    return (aes(permuted ^ tweak) ^ permuted).to_bytes(16, "little")


def test_the_permutation_is_aes_of_fips_197_appendix_c1():
    assert BlockHash(KEY).permute(BLOCK).tobytes().hex() == "69c4e0d86a7b0430d8cdb78070b4c55a"


def test_a_renewed_key_is_the_sha256_of_the_last_one():
    hasher, key = BlockHash(KEY), KEY
    for _ in range(2):
        hasher.renew_key()
        key = sha256(key).digest()[:16]
        assert hasher.permute(BLOCK).tobytes() == BlockHash(key).permute(BLOCK).tobytes()


def test_each_hashed_block_has_a_new_tweak_which_its_alternative_shares():
    hasher, twice = BlockHash(KEY), np.stack((BLOCK, BLOCK))
    first, alternative = hasher.hash(twice, ~twice)
    assert [each.tobytes() for each in (*first, *hasher.hash(twice)[0])] == [tmmo(BLOCK, i) for i in (1, 2, 3, 4)]
    assert [each.tobytes() for each in alternative] == [tmmo(~BLOCK, i) for i in (1, 2)]


def test_streams_use_other_tweaks():
    hasher = BlockHash(KEY)
    stream = hasher.expand(hasher.permute(BLOCK[None]), 2, 5)
    assert [each.tobytes() for each in stream] == [tmmo(BLOCK, i + (i << 64)) for i in (2, 3, 4)]

import math
import statistics

import numpy as np
import pytest
import torch

from quorate.core.errors import DataError
from quorate.privacy.homomorphic import bfv, packing
from quorate.privacy.secure_aggregation import MAX_WEIGHT
from quorate.privacy.secure_aggregation.common import vector_shares
from quorate.privacy.secure_aggregation.common.encrypted_sums import MOST_TERMS, largest_weight


def test_the_modulus_is_the_largest_of_the_standard_for_128_bits():
    """Table 1 of the Homomorphic Encryption Standard (2018) allows 109 bits for dimension 4,096."""
    assert (bfv.RING, math.prod(bfv.load_context().primes).bit_length()) == (4096, 109)


def read_coefficients(secret):
    """Return the coefficients of a secret key, each -1, 0 or 1: the ciphertext (0, q / p) decrypts to them."""
    context = bfv.load_context()
    residues, plaintext = torch.zeros(bfv.CIPHERTEXT, dtype=torch.int64), context.seal.Plaintext()
    residues[1, 0, 0] = context.primes[0] // bfv.PLAIN_MODULUS
    context.seal.Decryptor(context.context, context.to_secret_key(secret)).decrypt(
        context.to_ciphertext(residues), plaintext
    )
    found = [(plaintext[place] + 1) % bfv.PLAIN_MODULUS - 1 for place in range(plaintext.coeff_count())]
    return np.array(found + [0] * (bfv.RING - len(found)))


def multiply_at(first, second, place):
    """Return a coefficient of a product modulo X**n + 1, whose second factor has coefficients -1, 0 and 1."""
    signs = np.where(np.arange(len(first)) <= place, 1, -1) * np.roll(second[::-1], place + 1)
    return sum(first[signs == 1].tolist()) - sum(first[signs == -1].tolist())


@pytest.mark.slow
def test_the_largest_sum_decrypts_with_room_for_the_noise():
    public, secret = bfv.generate_keys()
    terms = torch.randint(bfv.PLAIN_MODULUS, (MOST_TERMS, bfv.RING), generator=torch.Generator().manual_seed(0))
    total = bfv.EncryptedSum(1)
    for ciphertext in bfv.encrypt(terms, public):
        total.add(ciphertext[None], MAX_WEIGHT)
    assert torch.equal(bfv.decrypt(total.result(), secret)[0], terms.sum(0) * MAX_WEIGHT % bfv.PLAIN_MODULUS)
    # Without the plaintext, the ciphertext consists of the noise; its standard deviation is 1/12 of the limit.
    context = bfv.load_context()
    seal, prime = context.seal, context.primes[0]
    plaintext, noise = seal.Plaintext(), context.to_ciphertext(total.result()[0])
    decryptor = seal.Decryptor(context.context, context.to_secret_key(secret))
    decryptor.decrypt(noise, plaintext)
    context.evaluator.sub_plain_inplace(noise, plaintext)
    first, second = context.to_tensor(noise)[:, 0].numpy()
    key = read_coefficients(secret)
    values = [
        (int(first[place]) + multiply_at(second, key, place) + prime // 2) % prime - prime // 2 for place in range(600)
    ]
    assert prime / bfv.PLAIN_MODULUS / 2 / statistics.pstdev(values) > 10


@pytest.mark.parametrize("dtype", [torch.int8, torch.int16, torch.int32])
@pytest.mark.parametrize("clients", [2, 8, 9, 10, 64, 512, 10_000])
def test_the_extreme_words_of_the_largest_sum_fit_the_plaintext_modulus(dtype, clients):
    limits, weight = torch.iinfo(dtype), largest_weight(clients)
    for value in (limits.min, limits.max):
        words = [torch.full((12,), value, dtype=dtype)]
        residues = packing.pack(words, weight, bfv.PLAIN_BITS) * weight % bfv.PLAIN_MODULUS
        (found,) = packing.unpack(vector_shares.combine({0: residues}), words, weight, bfv.PLAIN_BITS)
        assert torch.equal(found, (words[0].long() * weight).to(dtype))


def test_equal_integers_have_different_ciphertexts_which_another_key_does_not_decrypt():
    (public, _), (_, other) = bfv.generate_keys(), bfv.generate_keys()
    ciphertexts = bfv.encrypt(torch.ones(2, bfv.RING, dtype=torch.int64), public)
    assert not torch.equal(*ciphertexts)
    assert not (bfv.decrypt(ciphertexts, other) == 1).any()


def test_invalid_ciphertext_is_refused():
    ciphertext = bfv.encrypt(torch.ones(1, bfv.RING, dtype=torch.int64), bfv.generate_keys()[0])
    negated = -ciphertext % bfv.load_context().primes[0]
    cases = {"no residues": -ciphertext, "not encrypted": 0 * ciphertext, "cancels": negated, "shape": ciphertext[0]}
    for problem, term in cases.items():
        total = bfv.EncryptedSum(1)
        total.add(ciphertext)
        with pytest.raises(DataError, match=problem):
            total.add(term)

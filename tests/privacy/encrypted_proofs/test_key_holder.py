import math

import pytest
import torch

from quorate.core.errors import DataError
from quorate.privacy.encrypted_proofs import ckks
from quorate.privacy.encrypted_proofs.key_holder import answer_query, make_empty_query, open_sum
from quorate.privacy.encrypted_proofs.network import Network
from quorate.privacy.encrypted_proofs.prover import compute_witness, encrypt_proof, encrypt_rows
from quorate.privacy.encrypted_proofs.statement import Statement
from quorate.privacy.encrypted_proofs.verifier import add_updates, decode_sum, make_query

pytestmark = pytest.mark.integration


def encrypt_updates(values, public_keys):
    return [ckks.encrypt(ckks.split_blocks(each), public_keys, ckks.UPDATES_KEY) for each in values]


def test_a_sum_of_many_updates_at_the_limit_is_exact(keys):
    values = (
        16 * torch.rand(5001, generator=torch.Generator().manual_seed(0)).double() / ckks.GRID
    ).round() * ckks.GRID
    updates = encrypt_updates([values], keys[0]) * 200
    total, _ = decode_sum(add_updates(updates), open_sum([each[:, 1] for each in updates], keys[1]), 5000)
    assert torch.equal(total, 200 * values[:5000])


def test_an_opening_fits_its_own_sum_only_and_never_repeats(keys):
    updates = encrypt_updates(torch.ones(3, 4, dtype=torch.float64), keys[0])
    first, second = (open_sum([each[:, 1] for each in updates], keys[1]) for _ in range(2))
    assert (first != second).double().mean() > 0.99
    for some in (updates[:1], updates[:2]):
        with pytest.raises(DataError, match="not a sum of real updates"):
            decode_sum(add_updates(some), first, 3)


def test_rows_that_are_sent_as_a_sum_are_not_opened(keys):
    rows = encrypt_rows(torch.ones(4, 3, dtype=torch.float64), keys[0])
    with pytest.raises(DataError, match="not a sum of real updates"):
        decode_sum(rows, open_sum([rows[:, 1]], keys[1]), 3)


def test_the_sizes_in_a_query_are_rounding_noise(keys):
    context, table = ckks.load_context(), torch.full((64, 3), 30.0, dtype=torch.float64)
    statement = Statement(Network(2, "squared"), torch.zeros(3), 64, [torch.arange(64)], [0.01], 1.0, 16.0)
    proof = encrypt_proof(statement, compute_witness(statement, table), 0.5, keys[0])
    query = make_query(statement, encrypt_rows(table, keys[0]), proof, keys[0])
    assert [(each.shape, each.dtype) for each in query] == [(each.shape, each.dtype) for each in make_empty_query(3)]
    assert answer_query(query, keys[1])
    secrets = torch.frombuffer(bytearray(keys[1]), dtype=torch.int64).view(ckks.SECRET_KEYS)
    for secret, size in zip(secrets, query.sizes, strict=True):
        plaintext, decryptor = context.seal.Plaintext(), context.seal.Decryptor
        decryptor(context.context, context.to_secret_key(secret)).decrypt(context.to_ciphertext(size), plaintext)
        variance = ckks.decode(plaintext).abs().square().mean().item() / ckks.RING
        assert variance == pytest.approx((1 + 2 * ckks.RING / 3) / 12, rel=0.2)  # of rounding, with a ternary key


def test_nobody_encrypts_with_second_polynomials_that_the_key_holder_has_chosen(keys):
    for key in (ckks.ROWS_KEY, ckks.UPDATES_KEY):
        chosen = keys[0].clone()
        chosen[key, 1] = 1
        with pytest.raises(DataError, match="not of the prescribed form"):
            encrypt_rows(torch.ones(4, 3, dtype=torch.float64), chosen)


def test_a_public_key_halfway_between_two_steps_of_the_rounding_does_not_reveal_the_update(keys):
    """Without the verifier's noise, the estimate has a cosine of 0.99 with the update."""
    context, chosen = ckks.load_context(), keys[0].clone()
    half = (math.prod(context.primes[:3]) + 1) // 2 * context.primes[3]
    chosen[:, 0] = torch.tensor([half % prime for prime in context.primes])[:, None]
    table = torch.randn(4, 101, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    statement = Statement(Network(100, "squared"), torch.zeros(101), 4, [torch.arange(4)], [0.1], 1.0, 16.0)
    witness = compute_witness(statement, table)
    query = make_query(statement, encrypt_rows(table, chosen), encrypt_proof(statement, witness, 0.5, chosen), chosen)
    size = context.to_ciphertext(query.sizes[1])
    context.evaluator.transform_from_ntt_inplace(size)
    offsets = 2 * context.to_tensor(size)[0, 0] - context.primes[0]
    signs = torch.where(offsets.abs() < 100, offsets.sign(), 0).double()
    slots = [pow(3, slot, 2 * ckks.RING) for slot in range(101)]
    estimate = torch.fft.ifft(signs, 2 * ckks.RING)[slots].real
    assert signs.abs().mean() > 0.4
    assert torch.cosine_similarity(estimate, witness.update, 0).abs() < 0.6

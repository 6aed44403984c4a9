"""What a server that lies obtains from key holders; `test_homomorphic.py` has the tests of both libraries."""

import pytest
import torch

from quorate.core.messages import Ragged
from quorate.privacy.homomorphic import bfv
from quorate.privacy.secure_aggregation import InvalidUploads, NotRecoverable, Refused
from quorate.privacy.secure_aggregation.common import vector_shares
from quorate.privacy.secure_aggregation.common.encrypted_sums import digests, sign_parts
from quorate.privacy.secure_aggregation.common.seal_protocol import _load_key
from tests.privacy.secure_aggregation.encrypted_lab import Federation, prepared

pytestmark = pytest.mark.integration
LIKE = (torch.empty(100, dtype=torch.int32),)


def replace_ciphertexts(upload, change):
    *others, ciphertexts = upload.message()
    return upload._replace(message=lambda: (*others, change(ciphertexts.clone())))


def shift_first_polynomials(ciphertexts):
    """Add one unit of the plaintext to a coefficient, as a server does that uses decryption as an oracle."""
    prime = bfv.load_context().primes[0]
    ciphertexts[:, :, 0, 0, 7] += prime // bfv.PLAIN_MODULUS
    return ciphertexts % prime


@pytest.mark.parametrize("forgery", ["one update", "first polynomials", "weights"])
def test_holders_refuse_what_is_not_the_sum_of_the_named_uploads(forgery):
    federation = prepared("seal")
    given, _ = federation.uploads([1, 1, 1], LIKE)
    sums = {
        "one update": given[0].message()[-1],
        "first polynomials": shift_first_polynomials(sum(each.message()[-1] for each in given)),
        "weights": sum(each.message()[-1] for each in [*given, given[0]]) % bfv.load_context().primes[0],
    }[forgery]
    positions = iter(range(3))

    def alter(kind, request):
        return request | {"digests": (digests(sums),)} | ({"sum": (sums[next(positions)],)} if kind == "sum" else {})

    with pytest.raises(NotRecoverable):
        federation.recover(given, altered=alter)
    assert all("not sent the sum of the clients' updates" in each for each in federation.refusals)
    assert len(federation.refusals) == 2


def test_a_holder_decrypts_one_ciphertext_for_a_sum():
    federation = prepared("seal")
    given, _ = federation.uploads([1, 1, 1], LIKE)
    federation.recover(given)
    with pytest.raises(NotRecoverable):
        federation.recover([replace_ciphertexts(given[0], shift_first_polynomials), *given[1:]])
    assert "is in another sum" in federation.refusals[0]
    given, _ = federation.uploads([1, 1, 1], LIKE)
    other = {"sum": (given[0].message()[-1][0],)}
    with pytest.raises(NotRecoverable):
        federation.recover(given, altered=lambda kind, request: request | (other if kind == "sum" else {}))
    assert "does not match its digests" in federation.refusals[0]


def test_the_secret_keys_of_all_holders_reveal_no_update_without_the_masks():
    federation = prepared("seal")
    federation.like = LIKE
    words, upload = federation.upload(5, 1, federation.announcement)
    keys = [_load_key(each).secret for each in federation.participants[:2]]
    shares = {place: bfv.decrypt(upload.message()[-1][place], key) for place, key in enumerate(keys)}
    assert not (vector_shares.combine(shares)[0, :100] == words[0]).any()


def test_holders_decrypt_no_share_of_a_sum_that_fewer_than_t_have_signed():
    """Shares of sums with different weights would add up to one update."""
    federation = prepared("seal")
    given, _ = federation.uploads([1, 1, 1], LIKE)
    weights = iter([1, 2, 3])

    def alter(kind, request):
        if kind != "survivors" or not request["sign"][0].any():
            return request
        pairs, *others = request["uploads"]
        pairs = pairs.clone()
        pairs[0, 1] = next(weights)
        return request | {"uploads": Ragged((pairs, *others))}

    with pytest.raises(NotRecoverable):
        federation.recover(given, altered=alter)
    assert "too few key holders have signed" in federation.refusals[0]
    assert "is in another sum" in federation.refusals[1]


def test_a_client_cannot_pass_off_the_masks_of_another_as_its_own():
    federation = prepared("seal")
    given, _ = federation.uploads([1, 1, 1], LIKE)
    holders, _, seeds, ciphertexts = given[0].message()
    proof = sign_parts(seeds, _load_key(federation.participants[0]).name, federation.participants[2])
    copy = given[0]._replace(client=2, message=lambda: (holders, proof, seeds, ciphertexts))
    with pytest.raises(InvalidUploads, match="client 2: the seed of its mask can't be decrypted"):
        federation.recover([*given, copy])


def test_clients_refuse_a_public_key_of_the_server():
    federation = prepared("seal")
    keys = federation.announcement["key"][0].clone()
    keys[1] = bfv.generate_keys()[0].view(torch.uint8)
    with pytest.raises(Refused, match="key holder 1 is not the one that it has signed"):
        federation.upload(5, 1, federation.announcement | {"key": (keys,)})


def test_holder_with_an_out_of_range_share_is_skipped():
    federation = Federation("seal", holders=5, threshold=3).prepare()
    given, expected = federation.uploads([8, 8, 8], LIKE)
    answer = federation.answer

    def answer_wrongly(kind, client, request, replies):
        answer(kind, client, request, replies)
        if (kind, client) == ("sum", 1):
            replies[client]["share"][0][0, 0] = 2**62

    federation.answer = answer_wrongly
    assert torch.equal(federation.recover(given)[0], expected[0])

import pytest
import torch

from quorate.core.errors import DataError
from quorate.privacy.homomorphic.scheme import CIPHERTEXT, PART, RING

INTEGERS = torch.arange(-RING, 100) * 7**9


def encrypted(scheme, count):
    """Return a public key, its secret keys, and the ciphertexts of INTEGERS."""
    public, secrets = None, []
    for _ in range(count):
        public, secret = scheme.keys(public)
        secrets.append(secret)
    return public, secrets, scheme.encrypt(INTEGERS, public)


@pytest.mark.integration
def test_all_secret_keys_together_decrypt_a_weighted_sum(scheme):
    _, secrets, rows = encrypted(scheme, 3)
    total = scheme.total(len(rows))
    total.add(rows, 5)
    total.add(rows)
    sums = total.result()
    parts = [scheme.open(sums[:, 1], secrets[:2]), scheme.open(sums[:, 1], secrets[2:])]
    assert torch.equal(scheme.combine(sums, parts)[: len(INTEGERS)], 6 * INTEGERS)


@pytest.mark.integration
def test_sum_of_second_polynomials_matches_the_ciphertext_sum(scheme):
    _, _, rows = encrypted(scheme, 1)
    whole, seconds = scheme.total(2), scheme.total(2, PART)
    for weight in (1, 3):
        whole.add(rows, weight)
        seconds.add(rows[:, 1], weight)
    assert torch.equal(whole.result()[:, 1], seconds.result())


@pytest.mark.integration
def test_without_one_key_nothing_is_decrypted(scheme):
    _, secrets, rows = encrypted(scheme, 3)
    parts = [scheme.open(rows[:, 1], secrets[:2])]
    assert (scheme.combine(rows, parts)[: len(INTEGERS)] == INTEGERS).float().mean() < 0.01


@pytest.mark.integration
def test_equal_integers_have_different_ciphertexts(scheme):
    public, _, rows = encrypted(scheme, 1)
    assert (scheme.encrypt(INTEGERS, public) == rows).float().mean() < 0.01


@pytest.mark.integration
def test_damaged_ciphertexts_are_refused(scheme):
    total = scheme.total(1)
    with pytest.raises(DataError, match="no residues"):
        total.add(torch.full((1, *CIPHERTEXT), -1))
    with pytest.raises(DataError, match="expected 1 ciphertexts"):
        total.add(torch.zeros(1, 2, 3))

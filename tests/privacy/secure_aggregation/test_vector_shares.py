import random
from itertools import combinations

import pytest
import torch
from scipy import stats

from quorate.privacy.homomorphic.bfv import PLAIN_MODULUS
from quorate.privacy.secure_aggregation.common.vector_shares import combine, expand_seed, split

SECRETS = torch.tensor([0, 1, -1, 2**43, -(2**43), PLAIN_MODULUS // 2, -(PLAIN_MODULUS // 2)])


@pytest.mark.integration
@pytest.mark.parametrize(("holders", "threshold"), [(1, 1), (3, 2), (5, 3), (7, 7), (64, 63)])
def test_any_t_shares_reveal_the_secrets_and_fewer_do_not(holders, threshold):
    shares = list(enumerate(split(SECRETS, holders, threshold, random.Random(0).randbytes)))
    for present in list(combinations(shares, threshold))[-10:]:
        assert torch.equal(combine(dict(present)), SECRETS)
        assert threshold == 1 or not (combine(dict(present[1:])) == SECRETS).any()


def test_shares_of_a_constant_and_masks_are_uniform():
    shares = split(torch.zeros(5000, dtype=torch.int64), 3, 2, random.Random(0).randbytes)
    for residues in (*shares, expand_seed(bytes(32), (5000,))):
        assert stats.kstest(residues.numpy() / PLAIN_MODULUS, "uniform").pvalue > 0.001


def test_a_stream_continues_after_numbers_that_it_leaves_out(monkeypatch):
    monkeypatch.setattr("quorate.privacy.secure_aggregation.common.vector_shares._UNBIASED", 2**63)
    assert torch.equal(expand_seed(bytes(32), (100,))[:60], expand_seed(bytes(32), (2, 30)).view(-1))

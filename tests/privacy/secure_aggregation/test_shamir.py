import random
from math import comb

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.core.errors import DataError
from quorate.privacy.secure_aggregation.common.shamir import PRIME, SHARE_BYTES, combine, split


@pytest.mark.integration
@settings(derandomize=True, max_examples=50, deadline=None)
@given(st.binary(min_size=32, max_size=32), st.integers(1, 12), st.integers(0, 8), st.randoms(use_true_random=False))
def test_any_t_shares_reveal_the_secret(secret, threshold, more, rng):
    points = rng.sample(range(1, 2000), threshold + more)
    shares = dict(zip(points, split(secret, threshold, points, rng.randbytes), strict=True))
    assert {len(share) for share in shares.values()} == {SHARE_BYTES}
    for _ in range(3):
        assert combine({point: shares[point] for point in rng.sample(points, threshold)}) == secret


def test_fewer_than_t_shares_fit_every_secret():
    """With the shares at t - 1 points, one polynomial leads to each secret: it is found by interpolation."""
    rng = random.Random(0)
    shares = dict(zip([1, 2, 3], split(bytes(32), 4, [1, 2, 3], rng.randbytes), strict=True))
    for secret in (1, 2**255 + 7):
        # The fourth share that turns the first three into shares of this secret; Lagrange's weights for points 1 .. 4.
        weights = [-comb(4, point) * (-1) ** point for point in range(1, 5)]
        known = sum(w * int.from_bytes(share, "little") for w, share in zip(weights, shares.values(), strict=False))
        fourth = (secret - known) * pow(weights[3], -1, PRIME) % PRIME
        assert combine(shares | {4: fourth.to_bytes(SHARE_BYTES, "little")}) == secret.to_bytes(32, "little")


def test_the_modulus_is_prime():
    assert all(pow(base, PRIME - 1, PRIME) == 1 for base in (2, 3, 5, 7, 11, 13))


def test_reconstructed_value_outside_the_secret_range_is_refused():
    with pytest.raises(DataError, match="different secrets"):
        combine({1: (PRIME - 1).to_bytes(SHARE_BYTES, "little")})

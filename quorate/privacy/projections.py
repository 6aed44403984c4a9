"""Public random projections of integer vectors: short, and linear, so that they can be compared with that of a sum.

`inner_products` verifies a sum: vectors that differ have different inner products with random coefficients. `sketch`
estimates norms and distances, by which `inliers` screens vectors that nobody can read.
"""

from __future__ import annotations

import torch
from torch import Tensor

from quorate.privacy.group_masks import derive_key
from quorate.privacy.secure_aggregation.common.masks import add_mask

SKETCH = 64
"""The number of entries of a sketch."""
_BLOCK = 1 << 18  # coordinates


def inner_products(words: Tensor, seed: bytes) -> Tensor:
    """Return two inner products (2,), int64, modulo 2^64, with random coefficients of 32 bits.

    Two different vectors have the same inner products with a probability of at most 2^-64, if the seed does not depend
    on them: they differ in an entry by less than 2^32, and at most one coefficient of 32 bits gives the product of that
    difference a certain value. If an adversary can try many vectors, each with its own seed, it needs 2^64 trials.

    Source: Cramer, Damgard, Escudero, Scholl and Xing, "SPDZ2k: efficient MPC mod 2^k for dishonest majority", CRYPTO
    2018, whose authentication codes rest on the same argument.

    Args:
        words: (d,), int32.
    """
    total = torch.zeros(2, dtype=torch.int64)
    for block, part in enumerate(words.split(_BLOCK)):
        coefficients = torch.zeros(2, len(part), dtype=torch.int32)
        add_mask((coefficients,), derive_key(seed, "coefficients", block))
        total += coefficients.long() @ part.long()
    return total


def sketch(words: Tensor, seed: bytes) -> Tensor:
    """Return a count sketch (64,), int64: each entry of a vector is added to, or subtracted from, a random entry.

    Its squared norm is on average that of the vector, with a standard deviation of 18 %; so is the distance of two
    sketches. It is exact that sketches add up to the sketch of the sum.

    Source: Charikar, Chen and Farach-Colton, "Finding frequent items in data streams", ICALP 2002, section 3.

    Args:
        words: (d,), int32.
        seed: public, but unknown until the vectors are committed to.
    """
    total = torch.zeros(SKETCH, dtype=torch.int64)
    for block, part in enumerate(words.split(_BLOCK)):
        places = torch.zeros(len(part), dtype=torch.int8)
        add_mask((places,), derive_key(seed, "places", block))
        signed = torch.where(places < 0, -part.long(), part.long())
        total.index_add_(0, places.bitwise_and_(SKETCH - 1).int(), signed)
    return total


def inliers(sketches: Tensor, factor: float) -> list[int]:
    """Return the ascending indices of the sketches (n, 64) that are not outliers in norm or in distance.

    Args:
        factor: the largest allowed ratio of a norm to the median norm, and of a distance from the coordinate-wise
            median to the median of these distances.
    """
    values = sketches.double()
    norms = torch.linalg.vector_norm(values, dim=1)
    distances = torch.linalg.vector_norm(values - values.median(dim=0).values, dim=1)
    near = (norms <= factor * norms.median()) & (distances <= factor * distances.median())
    return near.nonzero().flatten().tolist()  # type: ignore[no-any-return]

from __future__ import annotations

import numpy as np
import pytest

from quorate.privacy.two_party import products
from quorate.privacy.two_party.products import Product, multiply_as_client, multiply_as_owner
from tests.privacy.two_party.parties import Parties


@pytest.mark.integration
@pytest.mark.parametrize(
    ("product", "tile"),
    [
        (Product(5, 3, 24, 48), 1 << 19),
        (Product(7, 9, 29, 56), 200),
        (Product(2, 1, 7, 64), 140),
        (Product(3, 5, 8, 12), 999),
    ],
)
def test_the_shares_add_up_to_the_product_of_python_s_integers(product, tile, monkeypatch):
    monkeypatch.setattr(products, "_TILE_PRODUCTS", tile)
    monkeypatch.setattr(products, "_CACHED_BLOCKS", 8)
    both, random = Parties(), np.random.default_rng(0)
    numbers = random.integers(0, 2**product.input_bits, (3, product.depth))
    matrix, signs = (
        random.integers(-(2**30), 2**30, (product.depth, product.width)),
        random.choice([1, -1], numbers.shape),
    )
    first, second = both.run(
        multiply_as_client(both.receiver, product, numbers.view(np.uint64)),
        multiply_as_owner(both.sender, product, matrix.view(np.uint64), signs.view(np.uint64)),
    )
    low = numbers % 2 ** product.digits()[-1][0]
    expected = (low + signs * (numbers - low)).astype(object) @ matrix.astype(object)
    assert not (((first + second).astype(object) - expected) % 2**product.ring_bits).any()
    sent = sum(map(len, both.seen_by_client + both.seen_by_owner))
    assert sent == pytest.approx(3 * product.bytes_per_row(), abs=128 * len(both.seen_by_owner))


def test_the_client_learns_all_seeds_but_that_of_its_digit():
    both, digits = Parties(), np.arange(16)
    path = products.split_bits(digits, 4)
    labels = both.receiver.transfer(1 - path)
    both.to_owner()
    seeds = products._build_trees(both.sender, both.sender.transfer(path.shape))
    both.to_client()
    learnt = products._rebuild_trees(both.receiver, labels, path)
    assert np.array_equal((seeds == learnt).any(-1), ~np.eye(16, dtype=bool))
    assert len(np.unique(seeds)) == seeds.size

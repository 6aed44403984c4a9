from __future__ import annotations

import torch

from quorate.privacy.projections import inliers, inner_products, sketch
from tests.tiny import randn

SEED = bytes(32)


def words(count, d):
    return (randn(count, d) * 2**27).to(torch.int32)


def test_inner_products_add_up_to_that_of_the_sum():
    rows = words(5, 300_000)  # more than one block
    assert torch.equal(
        sum(inner_products(row, SEED) for row in rows), inner_products(rows.sum(0, dtype=torch.int32), SEED)
    )


def test_vectors_that_differ_in_an_entry_have_other_inner_products():
    row = words(1, 1000)[0]
    seen = set(inner_products(row, SEED).tolist())
    for index in range(100):
        for change in (1, 2**31 - 1, -(2**31)):
            other = row.clone()
            other[index] += change
            seen.update(inner_products(other, SEED).tolist())
    assert len(seen) == 602


def test_each_seed_has_other_coefficients():
    row = words(1, 10)[0]
    assert len({each for seed in range(50) for each in inner_products(row, bytes([seed]) * 32).tolist()}) == 100


def test_sketches_add_up_to_that_of_the_sum():
    rows = words(5, 300_000)
    assert torch.equal(sum(sketch(row, SEED) for row in rows), sketch(rows.sum(0, dtype=torch.int32), SEED))


def test_a_sketch_has_the_norm_of_its_vector_on_average():
    row = words(1, 5000)[0]
    exact = float(row.double().square().sum())
    ratios = torch.tensor(
        [float(sketch(row, bytes([seed]) * 32).double().square().sum()) / exact for seed in range(250)]
    )
    assert abs(float(ratios.mean()) - 1) < 0.05
    assert 0.14 < float(ratios.std()) < 0.22


def test_scaled_and_reversed_vectors_are_outliers():
    common = words(1, 5000)[0] // 16
    rows = [common + each // 64 for each in words(6, 5000)]
    rows[1] = rows[1] * 4
    rows[4] = -rows[4]
    sketches = torch.stack([sketch(row, SEED) for row in rows])
    assert inliers(sketches, 3.0) == [0, 2, 3, 5]
    assert inliers(sketches[[0, 2, 3, 5]], 3.0) == [0, 1, 2, 3]

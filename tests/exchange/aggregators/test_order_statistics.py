from __future__ import annotations

import itertools

import pytest
import torch
from hypothesis import example, given, settings
from hypothesis import strategies as st

from quorate.exchange.aggregators.common.cache_blocks import BLOCK
from quorate.exchange.aggregators.common.order_statistics import (
    LANES,
    average,
    combine_order_statistics,
    network,
    plan_selection,
)
from tests.threads import on_threads
from tests.tiny import randn


@pytest.mark.integration
@pytest.mark.parametrize("n", range(1, 13))
def test_the_network_sorts(n):
    """By the 0-1 principle (Knuth, volume 3, section 5.3.4, theorem Z), zeros and ones are all that need be tried."""
    for values in map(list, itertools.product((0, 1), repeat=n)):
        before = sum(values)
        for low, high in network(range(n)):
            values[low], values[high] = min(values[low], values[high]), max(values[low], values[high])
        assert values == [0] * (n - before) + [1] * before


@pytest.mark.integration
@given(data=st.data(), n=st.integers(1, 40), seed=st.integers(0, 999))
@settings(max_examples=60)
def test_requested_ranks_are_those_of_sorting(data, n, seed):
    single = frozenset(data.draw(st.sets(st.integers(0, n - 1)), label="single"))
    joint = frozenset(data.draw(st.sets(st.integers(0, n - 1)), label="joint")) - single
    requested, kept, given_updates = single | joint, [], randn(n + 1, 6, seed=seed).round(decimals=1)
    rows = [row for row in range(n + 1) if row != seed % (n + 1)]

    def combine(values, out):
        kept.append({rank: values[rank].clone() for rank in requested})
        out.zero_()

    updates = given_updates.clone()
    combine_order_statistics(updates, rows, single, joint, combine)
    assert torch.equal(updates, given_updates)
    expected = updates[rows].sort(dim=0).values
    assert all(torch.equal(kept[0][rank], expected[rank]) for rank in single)
    if joint:
        ranks = sorted(joint)
        assert torch.equal(torch.stack([kept[0][rank] for rank in ranks]).sort(dim=0).values, expected[ranks])


@given(n=st.integers(1, LANES))
@example(n=LANES)
@settings(max_examples=20)
def test_needs_at_most_one_buffer_more_than_rows(n):
    plan = plan_selection(n, frozenset(), frozenset((n // 2,)))
    assert plan.spare <= n + 1
    assert all(step.to >= n for step in plan.steps)


def test_unneeded_comparators_are_removed():
    """Sorting 45 takes 684 steps; the best known median network of 9, Paeth's, takes 19 comparators."""
    assert len(plan_selection(9, frozenset(), frozenset((4,))).steps) <= 36
    assert len(plan_selection(45, frozenset(), frozenset((22,))).steps) <= 452
    assert len(plan_selection(45, frozenset(), frozenset(range(5, 40))).steps) <= 530
    assert plan_selection(45, frozenset(), frozenset(range(45))).steps == ()


@pytest.mark.integration
@pytest.mark.parametrize("n", [5, LANES, LANES + 1])
@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32, torch.float64])
def test_the_same_bits_on_any_number_of_threads_and_with_any_other_coordinates(n, dtype):
    d = 2 * BLOCK + 5 if n == 5 else 700
    updates, middle, found = randn(n, d, dtype=torch.float64).to(dtype), frozenset(range(1, n - 1)), []

    def combined(updates):
        return combine_order_statistics(
            updates, range(n), frozenset(), middle, lambda values, out: average(values[1 : n - 1], out)
        )

    for threads in (1, 2, 3):
        with on_threads(threads):
            found.append(combined(updates))
    assert found[0].dtype == dtype
    assert torch.equal(found[0], found[1])
    assert torch.equal(found[0], found[2])
    assert torch.equal(combined(updates[:, d // 3 :]), found[0][d // 3 :])
    expected = updates.double().sort(dim=0).values[1 : n - 1].mean(dim=0)
    torch.testing.assert_close(found[0].double(), expected, rtol=0, atol=8 * torch.finfo(dtype).eps)


def test_average_does_not_overflow():
    out = torch.empty(1)
    average([torch.tensor([3e38])] * 7, out)
    torch.testing.assert_close(out, torch.tensor([3e38]))


def test_non_contiguous_rows_are_supported():
    updates = randn(40, 6).T[:, ::2]
    found = combine_order_statistics(
        updates, range(6), frozenset((0,)), frozenset(), lambda values, out: out.copy_(values[0])
    )
    assert torch.equal(found, updates.amin(dim=0))


def test_zero_length_updates_give_an_empty_result():
    assert combine_order_statistics(torch.zeros(3, 0), range(3), frozenset((1,)), frozenset(), average).shape == (0,)

from __future__ import annotations

import statistics
from functools import partial

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.core.layout import Layout
from quorate.core.log import print_once
from quorate.core.prng import Rand, StepContext
from quorate.exchange.aggregation import PreAggregatedRule
from quorate.exchange.aggregators.geometric_median import geometric_median
from quorate.exchange.exchange import Exchange
from tests.tiny import randn

median = geometric_median


def cost(updates, y):
    """Return the sum of the distances, in float64."""
    return (updates.double() - y.double()).norm(dim=1).sum()


def slow_median(updates, steps=3000):
    """Weiszfeld's steps in the space of the updates, smoothed by almost nothing."""
    y = updates.mean(dim=0)
    for _ in range(steps):
        weights = 1 / (updates - y).norm(dim=1).clamp_min(1e-9)
        y = weights @ updates / weights.sum()
    return y


@pytest.mark.slow
@given(n=st.integers(1, 12), d=st.integers(2, 8), seed=st.integers(0, 9999))
@settings(deadline=None, max_examples=30)
def test_costs_no_more_than_the_result_of_weiszfeld_or_any_update(n, d, seed):
    updates = randn(n, d, seed=seed, dtype=torch.float64)
    found = cost(updates, median(updates, f=0))
    for other in (slow_median(updates), *updates):
        assert found <= cost(updates, other) * (1 + 1e-12)


@pytest.mark.integration
@given(
    n=st.integers(2, 12),
    d=st.integers(2, 6),
    seed=st.integers(0, 9999),
    tight=st.sampled_from([1e-9, 1e-4, 1e-2, 1.0]),
    apart=st.sampled_from([1.0, 1e3, 1e7]),
)
@settings(deadline=None, max_examples=60)
def test_is_a_minimum_for_any_arrangement_of_updates(n, d, seed, tight, apart):
    """Groups of any tightness, at any distance: the derivative along every direction is at least 0, up to rounding."""
    updates = tight * randn(n, d, seed=seed, dtype=torch.float64)
    updates[: n // 2] += apart * randn(1, d, seed=seed + 1, dtype=torch.float64)
    y = median(updates, f=0)
    away = updates - y
    lengths = away.norm(dim=1)
    there = lengths <= 1e-9 * lengths.max()
    pull = (away[~there] / lengths[~there, None]).sum(dim=0).norm()
    assert pull <= int(there.sum()) + 1e-6 or cost(updates, y) <= cost(updates, slow_median(updates)) * (1 + 1e-11)


@pytest.mark.integration
@given(values=st.lists(st.integers(-50, 50), min_size=1, max_size=9))
@settings(deadline=None)
def test_collinear_updates_give_the_ordinary_median(values):
    found = median(torch.tensor(values, dtype=torch.float64)[:, None] * torch.tensor([3.0, 4.0]).double(), f=0)
    low, high = statistics.median_low(values), statistics.median_high(values)
    repeats = [value for value in values if value in (low, high)]
    middle = sum(repeats) / len(repeats)
    assert found.tolist() == pytest.approx([3 * middle, 4 * middle], abs=1e-9)


@given(n=st.integers(3, 11), seed=st.integers(0, 999))
@settings(deadline=None)
def test_is_the_update_that_a_majority_sends(n, seed):
    updates = 1e6 * randn(n, 4, seed=seed)
    updates[: n // 2 + 1] = updates[0].clone()
    assert median(updates, f=(n - 1) // 2).tolist() == pytest.approx(updates[0].tolist(), rel=1e-6)


def test_may_coincide_with_an_update():
    """Of a triangle with an angle of more than 120 degrees it is that corner."""
    updates = torch.tensor([[0.0, 0.0], [10.0, 1.0], [-10.0, 1.0]])
    assert median(updates, f=0).tolist() == [0.0, 0.0]
    square = torch.tensor([[1.0, 1.0], [1.0, -1.0], [-1.0, 1.0], [-1.0, -1.0], [0.0, 0.0]], dtype=torch.float64)
    assert median(square, f=0).tolist() == pytest.approx([0.0, 0.0], abs=1e-12)
    fermat = torch.tensor([[0.0, 0.0], [1.0, 0.0], [0.5, 3**0.5 / 2]], dtype=torch.float64)
    assert median(fermat, f=0).tolist() == pytest.approx(fermat.mean(dim=0).tolist(), abs=1e-12)


@pytest.mark.parametrize("huge", [1e10, 1e38, 3.4e38])
def test_influence_of_an_outlier_does_not_grow_with_its_magnitude(huge):
    honest = randn(6, 5, dtype=torch.float64)
    near = torch.cat([honest, 1e6 * torch.ones(1, 5)])
    far = torch.cat([honest.float(), huge * torch.ones(1, 5)])
    torch.testing.assert_close(median(far, f=1).double(), median(near, f=1), rtol=1e-4, atol=1e-4)


def test_float32_reaches_the_objective_value_of_float64():
    updates = 0.5 * randn(1, 20_000) + randn(15, 20_000, seed=3)
    updates[:3] *= 30
    found = cost(updates, median(updates, f=3))
    assert found <= cost(updates, median(updates.double(), f=3)) * (1 + 1e-9)


def test_repeated_calls_have_the_same_bits():
    """Whatever the memory held before that torch allocates."""
    updates, found = randn(45, 7, dtype=torch.float64), []
    for call in range(10):
        for length in range(1, 2000, 50):
            torch.full((length,), call, dtype=torch.int32)
        found.append(median(updates, f=5))
    assert all(torch.equal(found[0], other) for other in found)


@pytest.mark.parametrize("is_wrapped", [False, True])
@pytest.mark.parametrize(("per_tensor", "sizes"), [(True, [12, 4]), (False, [16])])
def test_exchange_takes_the_median_of_each_tensor_on_request(per_tensor, sizes, is_wrapped):
    updates = torch.randn(7, 16, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    rule = partial(geometric_median, f=2, per_tensor=per_tensor)
    if is_wrapped:
        rule = PreAggregatedRule((), rule)
    exchange = Exchange(aggregator=rule).laid_out(Layout.from_module(torch.nn.Linear(3, 4)))
    combined = exchange.combine(list(updates), None, StepContext(0, 0, 7, Rand(0)), range(7))
    torch.testing.assert_close(combined, torch.cat([slow_median(part, 300) for part in updates.split(sizes, dim=1)]))


def test_a_median_per_tensor_says_if_the_tensors_are_unknown(capsys):
    print_once.cache_clear()
    updates = torch.tensor([[0.0, 0.0], [1.0, 1.0], [5.0, 5.0]])
    found = geometric_median(updates, f=1, per_tensor=True)
    assert "one median of 2 entries" in capsys.readouterr().err
    torch.testing.assert_close(found, updates[1])

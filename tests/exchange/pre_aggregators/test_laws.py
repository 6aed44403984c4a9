"""Laws of every pre-aggregator; a new file in `quorate/exchange/pre_aggregators` is tested automatically."""

from __future__ import annotations

import inspect

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from quorate.core import registry
from quorate.core.errors import RunError
from quorate.core.prng import Rand
from quorate.exchange.aggregators import configured_f, runtime_arguments
from quorate.exchange.aggregators.common.cache_blocks import BLOCK
from tests.exchange.aggregators.robust import FORGERIES, PRE, attacked_updates, examples, pre_rule
from tests.threads import on_threads
from tests.tiny import randn

every = pytest.mark.parametrize("name", PRE)
kinds = st.sampled_from(sorted(FORGERIES))
draws = given(n=st.integers(7, 12), f=st.integers(0, 3), seed=st.integers(0, 10**6), kind=kinds)


@every
def test_examples_set_all_required_arguments(name):
    for example in examples("pre_aggregator", name):
        filled = {*getattr(example, "keywords", {}), *runtime_arguments(example), "updates"}
        needed = inspect.signature(registry.find("pre_aggregator", name)).parameters.values()
        assert {each.name for each in needed if each.default is inspect.Parameter.empty} <= filled


@pytest.mark.integration
@every
@draws
def test_changes_no_argument_and_keeps_dtype_and_width(name, n, f, seed, kind):
    for dtype in (torch.float32, torch.float64):
        updates, _ = attacked_updates(kind, n, 4, f, seed, dtype)
        before = updates.clone()
        prepared = pre_rule(name, f)(updates)
        assert prepared.dtype == dtype
        assert 1 <= len(prepared) <= n
        assert prepared.shape[1] == 4
        assert torch.equal(updates.nan_to_num(nan=7.0), before.nan_to_num(nan=7.0))


@pytest.mark.integration
@every
@draws
def test_no_norm_grows_and_at_most_f_rows_are_not_finite(name, n, f, seed, kind):
    updates, _ = attacked_updates(kind, n, 4, f, seed, torch.float32)
    prepared = pre_rule(name, f)(updates).double()
    good = prepared[prepared.isfinite().all(dim=1)]
    assert len(prepared) - len(good) <= f
    longest = updates[updates.isfinite().all(dim=1)].double().norm(dim=1).max()
    assert good.norm(dim=1).max() <= longest * (1 + 1e-5)


@pytest.mark.integration
@every
@draws
def test_is_equivariant_under_scales(name, n, f, seed, kind):
    updates, _ = attacked_updates("far", n, 4, f, seed, torch.float64)
    for scale in (-4.0, 1e-3):
        found = pre_rule(name, f, abs(scale))(scale * updates)
        torch.testing.assert_close(found, scale * pre_rule(name, f)(updates))


@every
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32])
def test_the_same_bits_on_any_number_of_threads(name, dtype):
    updates, found = randn(7, 2 * BLOCK + 11).to(dtype), []
    for threads in (1, 2, 3):
        with on_threads(threads):
            found.append(pre_rule(name, 2)(updates))
    assert torch.equal(found[0], found[1])
    assert torch.equal(found[0], found[2])


@every
@pytest.mark.parametrize("shape", [(0, 3), (3,), (2, 3, 4)])
def test_refuses_updates_of_a_wrong_shape(name, shape):
    with pytest.raises(ValueError, match=f"^{name} needs updates"):
        pre_rule(name, 0)(torch.zeros(shape))


@every
def test_refuses_an_f_beyond_the_breakdown_point_with_a_hint(name):
    function = registry.find("pre_aggregator", name)
    if "f" not in registry.settings(function):
        assert configured_f(pre_rule(name, 4)) == 0
        return
    max_f = function.max_f(9)
    for f in (max_f + 1, -1):
        with pytest.raises(RunError, match=f"^{name} ") as refused:
            pre_rule(name, f)(torch.zeros(9, 2))
        assert refused.value.hint == f"set f = {max_f}"


def test_only_bucketing_receives_a_random_stream():
    assert {name for name in PRE if runtime_arguments(registry.find("pre_aggregator", name)) == {"rand"}} == {
        "bucketing"
    }
    assert torch.equal(pre_rule("bucketing", 0, seed=1)(randn(9, 2)), pre_rule("bucketing", 0, seed=1)(randn(9, 2)))
    assert Rand(1) != Rand(2)

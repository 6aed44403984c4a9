from __future__ import annotations

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.attacks.not_finite import NotFinite
from quorate.core.errors import RecipeError
from quorate.exchange.aggregators.mean import mean
from tests.attacks.lab import one, views


@pytest.mark.integration
@given(value=st.sampled_from(["nan", "inf", "-inf"]), share=st.floats(0.001, 1.0), d=st.integers(1, 50))
@settings(deadline=None)
def test_a_share_of_the_entries_at_least_one_is_replaced(value, share, d):
    view = one(d=d)
    forged = NotFinite(value, share).forge(view)
    broken = ~forged.isfinite()
    assert max(1, share * d) <= int(broken.sum()) < share * d + 1
    assert torch.equal(forged[~broken], view.own[~broken])
    assert torch.equal(
        forged[broken].nan_to_num(7.0, 8.0, 9.0),
        torch.full((int(broken.sum()),), float(value)).double().nan_to_num(7.0, 8.0, 9.0),
    )


def test_colluders_replace_the_same_entries_and_others_in_the_next_step():
    first, second = (NotFinite(share=0.1).forge(view).isnan() for view in views(d=200))
    later = NotFinite(share=0.1).forge(one(d=200, step=1)).isnan()
    assert torch.equal(first, second)
    assert not torch.equal(first, later)


@pytest.mark.parametrize("value", ["nan", "inf", "-inf"])
def test_one_entry_of_one_worker_makes_the_mean_not_finite(value):
    view = one(100, 1)
    assert not mean(torch.cat([view.known, NotFinite(value, 0.01).forge(view)[None]])).isfinite().all()


@pytest.mark.parametrize("share", [0.0, -0.1, 1.1, float("nan")])
def test_refuses_shares_outside_0_to_1(share):
    with pytest.raises(RecipeError, match=r"^not_finite needs a share of the entries in .*\nhint: share = 1.0$"):
        NotFinite(share=share)


def test_refuses_values_that_are_finite():
    with pytest.raises(RecipeError, match=r"^not_finite needs .* got '3'\nhint: value = .nan.$"):
        NotFinite("3")

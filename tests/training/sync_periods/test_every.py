from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.core.errors import RecipeError
from quorate.training.sync_periods.every import every


@given(tau=st.integers(1, 50), start=st.integers(1, 10**6))
def test_synchronises_exactly_once_in_any_window_of_tau_steps(tau, start):
    assert sum(every(step, tau=tau) for step in range(start, start + tau)) == 1


def test_synchronises_after_every_multiple_of_tau():
    assert [step for step in range(1, 13) if every(step, tau=4)] == [4, 8, 12]
    assert all(every(step) for step in range(1, 5))


@pytest.mark.parametrize("tau", [0, -3])
def test_a_period_below_one_is_refused(tau):
    with pytest.raises(RecipeError) as error:
        every(1, tau=tau)
    assert str(error.value) == (f"`tau` is the number of steps per period, at least 1; got {tau}\nhint: tau = 8")

from __future__ import annotations

from functools import partial

import pytest
import torch
from hypothesis import given as drawn
from hypothesis import settings
from hypothesis import strategies as st

from quorate.attacks.alie import Alie
from quorate.attacks.best_alie import BestAlie
from quorate.attacks.best_ipm import BestIpm
from quorate.attacks.ipm import Ipm
from quorate.core.errors import RecipeError, RunError
from quorate.exchange.aggregators import given
from quorate.exchange.aggregators.mean import mean
from tests.attacks.lab import one

searched = pytest.mark.parametrize(("Best", "Fixed"), [(BestAlie, Alie), (BestIpm, Ipm)])
"""A search, and the attack with a fixed magnitude."""


def gate(updates, weights=None, *, radius):
    """Average the updates within a radius of the first: all honest ones, and forged ones that are near enough."""
    near = (updates - updates[0]).norm(dim=1) <= radius
    return updates[near].mean(dim=0)


def harm(aggregator, view, forged):
    """The distance of the aggregate from the honest mean, with f copies of a forged update."""
    updates = torch.cat([view.known, forged.expand(view.f, -1)])
    return float((aggregator(updates) - view.known.mean(dim=0)).norm())


@pytest.mark.slow
@searched
@drawn(radius=st.floats(8, 60), seed=st.integers(0, 99))
@settings(deadline=None, max_examples=25)
def test_does_more_harm_than_any_fixed_magnitude_in_the_range_of_the_search(Best, Fixed, radius, seed):
    aggregator = partial(gate, radius=radius)
    view = one(9, 3, 20, seed=seed, aggregator=aggregator)
    found = harm(aggregator, view, Best(evaluations=40).forge(view))
    magnitudes = [10.0 * 1.02**-k for k in range(300)]
    assert found >= 0.9 * max(harm(aggregator, view, Fixed(magnitude).forge(view)) for magnitude in magnitudes)


@searched
def test_takes_the_largest_magnitude_against_plain_averaging(Best, Fixed):
    view = one(aggregator=mean)
    torch.testing.assert_close(Best(most=7.0).forge(view), Fixed(7.0).forge(view))


@searched
def test_calls_the_aggregator_at_most_as_often_as_set(Best, Fixed):
    for evaluations in (2, 3, 9, 16):
        calls = []

        def counting(updates, weights=None, calls=calls):
            calls.append(updates.shape)
            return mean(updates)

        Best(evaluations=evaluations).forge(one(9, 3, 4, m=2, aggregator=counting))
        assert 2 <= len(calls) <= evaluations
        assert set(calls) == {(9, 4)}


@searched
def test_passes_the_aggregator_as_many_updates_as_in_the_run(Best, Fixed):
    calls = []

    def counting(updates, weights=None):
        calls.append(updates.shape)
        return mean(updates)

    Best().forge(one(20, 1, 4, m=3, total=6, aggregator=counting))
    assert set(calls) == {(6, 4)}


@searched
def test_a_rule_that_fails_or_returns_nan_does_not_stop_the_search(Best, Fixed):
    def refusing(updates, weights=None):
        raise RunError("too many")

    def broken(updates, weights=None):
        return updates[0] * float("nan")

    for aggregator in (refusing, broken):
        torch.testing.assert_close(Best().forge(one(aggregator=aggregator)), Fixed(10.0).forge(one()))


@searched
def test_the_rule_receives_the_arguments_that_it_receives_in_a_round(Best, Fixed):
    received = []

    @given("last", "rand")
    def remembering(updates, weights=None, *, last=None, rand=None):
        received.append((last, rand))
        return mean(updates)

    view = one(aggregator=remembering, last=torch.zeros(5))
    Best(evaluations=2).forge(view)
    assert received[0][0] is view.last
    assert received[0][1] == view.at.shared.fold("aggregation")
    Best(evaluations=2).forge(one(aggregator=partial(remembering, rand="mine")))
    assert received[-1] == (None, "mine")


@searched
@pytest.mark.parametrize(("wrong", "hint"), [({"most": 0.0}, "most = 10.0"), ({"evaluations": 1}, "evaluations = 16")])
def test_refuses_settings_out_of_range(Best, Fixed, wrong, hint):
    with pytest.raises(RecipeError, match=rf"^{Best.__module__.rpartition('.')[2]} needs .*\nhint: {hint}$"):
        Best(**wrong)

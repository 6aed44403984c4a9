"""Laws of every period; a new file in `quorate/training/sync_periods` is tested unasked."""

from __future__ import annotations

import importlib
from functools import partial

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.core import registry
from quorate.core.trees import flatten, leaves, nest
from quorate.programs.local_sgd import local_sgd
from quorate.training.sync_periods import FixedPeriod, StatefulPeriod, Statistics, stateful
from tests.programs.catalog import ADAM, assert_same, bound
from tests.programs.recorders import Memory
from tests.tiny import simulate, train, training

NAMES = sorted(registry.names("period"))


def of_name(name):
    """Return the instances of a period that its laws are checked on."""
    given_by_author = getattr(importlib.import_module(f"quorate.training.sync_periods.{name}"), "EXAMPLES", ())
    return given_by_author or (registry.build("period", {"name": name}),)


ALL = [pytest.param(each, id=f"{name}-{number}") for name in NAMES for number, each in enumerate(of_name(name))]
every_period = pytest.mark.parametrize("period", ALL)
measured = st.builds(
    Statistics,
    step=st.just(0),
    steps=st.just(1000),
    learning_rate=st.floats(0, 10),
    variance=st.floats(0, 1e9),
    lipschitz=st.floats(0, 1e9),
    smoothness=st.floats(0, 1e9),
    divergence=st.floats(0, 1e9),
    step_seconds=st.floats(0, 1e3),
    sync_seconds=st.floats(0, 1e3),
    sync_bytes=st.floats(0, 1e12),
)


def test_components_are_discovered():
    assert {"every", "post_local", "adaptive", "resource_adaptive"} <= set(NAMES)


@every_period
def test_a_fixed_period_is_a_pure_function(period):
    if not isinstance(period, StatefulPeriod):
        meets = [period(step) for step in range(1, 200)]
        assert all(isinstance(each, bool) for each in meets)
        assert [period(step) for step in reversed(range(1, 200))] == meets[::-1]
        assert any(meets)
        assert isinstance(stateful(period), FixedPeriod)
        assert stateful(period).init() == {}


@pytest.mark.slow
@every_period
@given(told=st.lists(measured, max_size=12))
@settings(deadline=None, max_examples=30)
def test_any_statistics_lead_to_another_synchronisation_and_a_state_of_scalars(period, told):
    when = stateful(period)
    state = when.init()
    kept, step = [tuple(tensor.shape) for _, tensor in leaves(state)], 0
    for statistics in told:
        step = next(later for later in range(step + 1, step + 1000) if when.due(state, later))
        before = {name: tensor.clone() for name, tensor in leaves(state)}
        after = when.next(state, Statistics(**(vars(statistics) | {"step": step})))
        assert all(torch.equal(tensor, before[name]) for name, tensor in leaves(state))
        assert [tuple(tensor.shape) for _, tensor in leaves(after)] == kept
        assert after.keys() == state.keys()
        assert all(shape == () for shape in kept)
        assert all(isinstance(value, float) for value in when.metrics(after).values())
        assert isinstance(when.over(after), bool)
        saved = nest(flatten(after))
        assert when.due(saved, step + 1) == when.due(after, step + 1)
        state = saved


@pytest.mark.slow
@every_period
@pytest.mark.parametrize("step", [1, 3, 5])
def test_a_run_that_goes_on_from_any_step_ends_with_the_same_bits(period, step):
    settings = {"optimizer": ADAM, "period": period}
    whole = Memory()
    ends = simulate(bound("local_sgd", training(size=3, unequal=True), **settings), 3, recorder=whole)
    rest = Memory(whole, step)
    assert_same(simulate(bound("local_sgd", training(size=3, unequal=True), **settings), 3, recorder=rest), ends)


@pytest.mark.integration
@every_period
@pytest.mark.usefixtures("shared_tensors")
def test_aliasing_checks_do_not_change_the_result(period):
    settings = {"optimizer": ADAM, "period": period}
    ends = simulate(bound("local_sgd", training(size=3, unequal=True), **settings), 3)
    watched = simulate(bound("local_sgd", training(size=3, unequal=True), **settings), 3, check_aliasing=True)
    assert_same(watched, ends)


@every_period
def test_a_single_worker_can_use_every_period(period):
    ends, trace = train(local_sgd, training(size=1), optimizer=ADAM, period=period, steps=5, batch=4)
    assert bool(ends[0].isfinite().all())
    assert trace.bytes == 0


def test_a_fixed_period_is_wrapped():
    rule = partial(registry.find("period", "every"), tau=3)
    assert [step for step in range(1, 10) if stateful(rule).due({}, step)] == [3, 6, 9]
    assert not stateful(rule).needs

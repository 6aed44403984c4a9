"""Weights that scripts load within a loop. A step moves rank 0 by 1 and rank 1 by 3."""

from __future__ import annotations

from functools import partial

import pytest
import torch

from quorate.core.errors import QuorateError, QuorateWarning
from tests.loops.group.ranks import ROUNDED, make_program, run_workers


def load_after_a_step(program, worker, **settings):
    with worker.open(program, **settings):
        worker.step()
        worker.load(x=10.0)
        worker.step(2)
        return worker.x, worker.y


@pytest.mark.parametrize(
    ("traits", "overlap", "starts"),
    [
        ({}, 0, [0]),
        ({}, 1, [0, 1]),
        ({"saves_messages": True}, 0, [0, 1]),
        ({"saves_messages": True, "has_outer_state": True}, 0, [0, 1]),
        ({"steps_locally": False}, 0, [0, 1]),
        ({"steps_locally": False, "chooses_strategy": True}, 0, [0, 0]),
        ({"steps_locally": False, "equal_replicas": True}, 0, [0]),
    ],
)
def test_a_load_restarts_only_a_program_that_would_take_it_for_progress(traits, overlap, starts):
    program = make_program(**traits)
    assert run_workers(partial(load_after_a_step, partial(program, overlap=overlap)), 1) == [(12, 3)]
    assert program.starts == starts


@pytest.mark.parametrize(
    ("traits", "settings", "mean"),
    [
        ({"has_outer_state": True}, {"weights": (0.75, 0.25)}, 1.5),
        ({"saves_messages": True, "steps_locally": False}, {"exchange": ROUNDED}, 2),
    ],
)
def test_a_restart_averages_the_other_weights_and_warns_of_lost_state(traits, settings, mean):
    with pytest.warns(QuorateWarning, match="weights were loaded after step 1, so"):
        found = run_workers(partial(load_after_a_step, make_program(**traits), **settings))
    assert found == [(12, mean + 2), (16, mean + 6)]


def test_a_load_on_one_rank_is_refused_if_it_changes_a_weight():
    def script(value, worker):
        with worker.open(make_program(has_outer_state=True)):
            worker.step()
            if worker.rank == 1:
                worker.load(y=value)
            worker.step()
            worker.node.all_reduce(torch.ones(1))
        return worker.y

    assert run_workers(partial(script, 3.0)) == [4, 4]
    with pytest.raises(QuorateError, match="rank 1 has loaded `y` after step 1, but rank 0 has not"):
        run_workers(partial(script, 10.0))


@pytest.mark.parametrize(
    ("has_outer_state", "loaders", "value"), [(False, 1, 10), (False, 2, 15), (True, 1, 10), (True, 2, 10)]
)
def test_synchronize_spreads_the_load_of_rank_0_unless_each_may_load_its_own(has_outer_state, loaders, value):
    def script(worker):
        with worker.open(make_program(has_outer_state=has_outer_state)) as loop:
            worker.step()
            if worker.rank < loaders:
                worker.load(x=10.0 + 10 * worker.rank)
            loop.synchronize()
            worker.step()
            return worker.x, worker.y

    assert run_workers(script) == [(value + 1, 3), (value + 3, 5)]


def test_a_load_that_local_steps_have_followed_is_averaged_like_progress():
    def script(worker):
        with worker.open(make_program()):
            worker.step()
            if worker.rank == 0:
                worker.load(x=11.0)
            worker.step()
        return worker.x

    assert run_workers(script) == [(12 + 6) / 2] * 2


def test_different_loads_before_the_first_step_stop_or_become_those_of_rank_0():
    def script(accept, worker):
        worker.model.y.requires_grad_(False)
        worker.model.register_buffer("running_mean", torch.zeros(1))
        with worker.open(accept=accept):
            worker.load(x=10.0 + worker.rank, running_mean=30.0)
            if worker.rank == 0:
                worker.load(y=20.0)
            worker.step()
            return worker.x, worker.y, worker.model.running_mean.item()

    with pytest.raises(QuorateError, match="loaded different weights before step 1,"):
        run_workers(partial(script, []))
    assert run_workers(partial(script, ["different weights"])) == [(12, 20, 30)] * 2


def test_loaded_statistics_become_equal_in_the_first_step():
    def script(worker):
        worker.model.register_buffer("running_mean", torch.zeros(1))
        with worker.open():
            worker.load(running_mean=30.0 + 2 * worker.rank)
            worker.step()
            return worker.model.running_mean.item()

    assert run_workers(script) == [31, 31]


@pytest.mark.parametrize(("is_resumable", "starts"), [(True, [0, 0]), (False, [0])])
def test_a_write_before_the_first_step_counts_as_a_load(is_resumable, starts):
    def script(worker):
        with worker.open(program):
            worker.model.x.data.fill_(10)
            worker.step()

    program = make_program(has_outer_state=True, resumable_in_loop=is_resumable)
    run_workers(script, 1)
    assert program.starts == starts


@pytest.mark.parametrize(("stretch", "adapts", "starts"), [(1.5, False, [0, 1]), (1, True, [0, 1]), (1, False, [0])])
def test_a_write_after_synchronize_counts_as_a_load_if_it_would_be_shortened(stretch, adapts, starts):
    def script(worker):
        with worker.open(program) as loop:
            worker.step()
            worker.training.set_factors(1.0, stretch, adapts_rate=adapts)
            loop.synchronize()
            worker.model.x.data.fill_(10)
            worker.step()
            return worker.x

    program = make_program(saves_messages=True)
    assert run_workers(script, 1) == [11]
    assert program.starts == starts


def test_an_unfrozen_parameter_starts_from_rank_0_and_a_frozen_one_stays_known():
    def script(worker):
        worker.model.y.requires_grad_(False)
        with worker.open(make_program(has_outer_state=True)):
            worker.step()
            worker.model.x.requires_grad_(False)
            worker.model.y.fill_(10 + worker.rank).requires_grad_(True)
            worker.step()
            assert list(worker.transport.common.get_trained(0)) == ["x", "y"]
            return worker.x, worker.y

    with pytest.warns(QuorateWarning, match="more parameters are trained from step 2 on"):
        assert run_workers(script) == [(2, 11), (2, 13)]


def test_a_restart_averages_running_statistics():
    def script(worker):
        worker.model.register_buffer("running_mean", torch.zeros(1))
        with worker.open(make_program(saves_messages=True)):
            worker.model.running_mean += 2 * worker.rank
            worker.load(x=10.0)
            worker.step()
            return worker.model.running_mean.item()

    assert run_workers(script) == [1, 1]


def test_a_loaded_buffer_is_neither_broadcast_early_nor_taken_for_a_changing_one():
    def script(worker):
        worker.model.register_buffer("table", torch.zeros(1))
        with worker.open(make_program()):
            assert not worker.transport.buffers.are_changing
            worker.load(table=1.0 + worker.rank)
            worker.step()
            assert not worker.transport.buffers.are_changing
            return worker.model.table.item()

    assert run_workers(script) == [1, 2]


def test_statistics_that_are_loaded_after_a_step_are_averaged_in_the_next():
    def script(worker):
        worker.model.register_buffer("running_mean", torch.zeros(1))
        with worker.open():
            worker.step()
            worker.load(running_mean=30.0 + 2 * worker.rank)
            worker.step()
            return worker.model.running_mean.item()

    assert run_workers(script) == [31, 31]

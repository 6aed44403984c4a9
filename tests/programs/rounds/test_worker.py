"""A worker's steps, against queued packets of a server."""

from __future__ import annotations

import pytest

from quorate.programs.rounds.messages import Pace
from quorate.programs.rounds.worker import PacedWorker
from tests.programs.local_steps.group import run
from tests.programs.rounds.parts import HALVES, Link, Model, make_method, make_parts, vary


def begin(pace=HALVES, step=0, lag=0, **settings):
    link = Link(pace)
    worker = PacedWorker(make_method(**settings), link, 1, Model(), make_parts())
    link.queue_welcome(step, lag=lag)
    run(worker.begin())
    return worker, link


def make_steps(worker, link, count):
    for _ in range(count):
        link.time += 2
        run(worker.after_step())


def test_a_workers_own_time_leaves_out_all_waiting():
    worker, link = begin()
    link.queue_result(1, used=(1,))
    link.queue_result(3, is_last=True)
    make_steps(worker, link, 3)
    link.time += 0.5
    run(worker.finish())
    link.time += 0.25
    assert not link.queued
    assert worker.read_own_seconds() == 3 * 2 + 0.5 + 0.25


def test_a_follower_waits_only_when_it_is_over_two_lags_ahead():
    worker, link = begin(vary(HALVES, overlap=1), step=10, lag=3)
    began = link.time
    make_steps(worker, link, 6)
    assert link.time == began + 6 * 2
    link.queue_result(14, used=(0, 1), lag=4)
    make_steps(worker, link, 1)
    assert link.list_updates() == [(11, (0, 1)), (17, (0, 1))]
    assert link.sent[0].header.speed == 1


def test_a_follower_that_leads_again_sends_only_the_rounds_after_its_last_result():
    worker, link = begin(lag=3)
    link.queue_result(4, lag=4)
    run(worker.averager.handle_next())
    make_steps(worker, link, 1)
    link.queue_welcome(4, taken={0: 1, 1: 1})
    run(worker.averager.handle_next())
    link.sent.clear()
    make_steps(worker, link, 1)
    assert link.list_updates() == [(5, (1,))]


@pytest.mark.parametrize(("overlap", "waited"), [(0, 0.0), (1, 2 * 0.04 * 2)])
def test_a_leader_waits_four_percent_of_its_time_for_a_result_that_is_due(overlap, waited):
    worker, link = begin(vary(HALVES, overlap=overlap))
    began = link.time
    make_steps(worker, link, 2)
    assert link.time - began == pytest.approx(4 + waited)


@pytest.mark.parametrize(
    ("steps", "step", "clock", "is_done"),
    [(200, 190, 0, True), (200, 50, 190, True), (200, 50, 189, False), (40, 34, 0, True), (40, 33, 0, False)],
)
def test_a_loop_is_done_within_a_cycle_or_five_percent_of_the_end(steps, step, clock, is_done):
    worker, link = begin(Pace(period=3, fragments=2), step, steps=steps)
    link.queue_result(step, is_last=True)
    run(worker.finish(clock))
    assert link.sent[0].header.is_done == is_done


def test_a_worker_that_leaves_sends_its_steps_and_does_not_end_the_run():
    worker, link = begin(Pace(period=3, fragments=2))
    make_steps(worker, link, 2)
    link.queue_result(3, used=(0, 1))
    run(worker.leave())
    assert link.list_updates() == [(2, (0, 1))]
    update = link.sent[0].header
    assert (update.has_ended, update.is_done, update.speed) == (True, False, 1)

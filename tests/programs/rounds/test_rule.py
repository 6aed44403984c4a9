"""When rounds end, for scripts with a clock and for late or leaving workers."""

from __future__ import annotations

import pytest

from quorate.programs.rounds.messages import Schedule
from quorate.programs.rounds.rule import RoundRule
from tests.programs.rounds.parts import HALVES, contribute, make_method


def make_rule(**settings):
    rule = RoundRule(make_method(**settings), HALVES, step=4)
    for worker in (2, 1):
        rule.join(worker, is_punctual=True)
    return rule


def add(rule, worker, fragments, **fields):
    contribution = contribute(**fields)
    rule.add(worker, contribution.update, dict.fromkeys(fragments, contribution), now=0.0)


@pytest.mark.parametrize(
    ("steps", "fields", "is_ending"),
    [
        (20, {"step": 20, "is_done": True}, True),
        (20, {"step": 20}, False),
        (20, {"step": 5, "is_done": True, "schedule": Schedule(clock=20)}, True),
        (20, {"step": 5, "is_done": True, "schedule": Schedule(clock=19)}, False),
        (None, {"step": 5, "is_done": True}, True),
    ],
)
def test_a_run_ends_when_a_worker_is_done_by_its_steps_or_its_clock(steps, fields, is_ending):
    rule = make_rule(steps=steps)
    add(rule, 1, (), **fields)
    assert rule.is_ending == is_ending
    assert rule.may_change_pace != is_ending


def test_the_pace_stays_while_the_last_change_of_a_worker_waits():
    rule = make_rule()
    add(rule, 1, [1], step=5)
    assert rule.may_change_pace
    add(rule, 2, [0], step=5, has_ended=True)
    assert not rule.may_change_pace


def test_the_changes_of_a_follower_join_the_next_rounds_of_their_fragments():
    rule = make_rule()
    rule.add_changes(3, dict.fromkeys((0, 1), contribute(speed=0.25)))
    for step in (5, 6):
        add(rule, 1, [step % 2], step=step)
        add(rule, 2, (), step=step, speed=0.5)
        assert [rule.has_changes(each) for each in (2, 3)] == [False, True]
        round = rule.take_round(0.0)
        assert list(round.contributions[step % 2]) == [1, 3]
        assert list(round.speeds.items()) == [(1, 1), (2, 0.5), (3, 0.25)]
    assert not rule.has_changes(3)


@pytest.mark.parametrize(("summed", "is_last"), [(0, False), (2, True)])
def test_a_late_update_gets_a_round_before_the_last_unless_only_sums_are_read(summed, is_last):
    rule = make_rule(summed=summed)
    add(rule, 2, [0], step=4, speed=0.5)
    add(rule, 1, [0, 1], step=4, has_ended=True, is_done=True)
    add(rule, 2, [1], step=4, speed=0.5, has_ended=True, has_more=True)
    round = rule.take_round(0.0)
    assert (round.step, round.scheduled, round.is_final, round.is_last) == (4, None, is_last, is_last)
    assert round.speeds == {1: 1, 2: 0.5}


@pytest.mark.parametrize(("needed", "steps"), [(0, [8, 9]), (3, [5])])
def test_a_round_is_skipped_only_if_the_later_one_can_do_without_the_workers_that_wait_for_it(needed, steps):
    rule = make_rule(summed=needed)
    rule.join(3, is_punctual=True)
    for worker, step in ((1, 5), (2, 5), (3, 9)):
        add(rule, worker, (), step=step)
    assert [rule.take_round(100.0).step for _ in steps] == steps
    assert rule.take_round(100.0) is None

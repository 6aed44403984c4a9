"""When a slow process may repeat a step, and not compute it."""

from __future__ import annotations

from quorate.loops.script.clock import Clock
from quorate.loops.work.sitting_out import SittingOut
from tests.loops.work.stand_ins import SlowLink


class Process:
    def __init__(self):
        self.link = SlowLink(Clock())
        self.sitting_out = SittingOut(self.link, self.link.log)

    def iterate(self, is_possible=True, collectives=0, steps=1):
        """Return whether a step was left to the others."""
        is_due = self.sitting_out.is_due(is_possible)
        if is_due:
            self.sitting_out.sit_out()
        if collectives:
            self.link.collectives += collectives
        self.sitting_out.end_step(steps)
        return is_due


def test_steps_are_left_to_the_others_once_one_has_been_watched():
    process = Process()
    assert not process.iterate(is_possible=False, collectives=1)
    assert not process.iterate()
    assert process.link.obstacle == ""
    assert process.iterate(collectives=1)  # which is not the script's
    assert not process.iterate(is_possible=False, collectives=1)
    assert process.iterate()
    process.link.behind = False
    assert not process.iterate()
    assert process.link.clock.time == 2
    assert not process.sitting_out.has_collectives


def test_collective_calls_are_an_obstacle_for_good_if_two_steps_in_a_row_have_one():
    for calls, is_obstacle in [((0, 1, 1, 0), True), ((1, 0, 1, 0), False)]:
        process = Process()
        process.link.behind = False
        for collectives in calls:
            process.iterate(collectives=collectives)
        process.link.behind = True
        assert process.iterate() != is_obstacle
        assert process.sitting_out.has_collectives == len(process.link.lines) == is_obstacle


def test_nothing_is_left_out_if_collective_calls_can_not_be_counted():
    process = Process()
    process.link.collectives = None
    assert [process.iterate(), process.iterate()] == [False, False]


def test_an_iteration_with_several_steps_is_computed():
    process = Process()
    process.iterate(steps=2)
    assert "several steps" in process.link.obstacle
    assert not process.iterate()

"""When a slow process may leave out an iteration."""

from __future__ import annotations

import pytest

from quorate.loops.script.clock import Clock
from quorate.loops.work.sitting_out import SittingOut
from quorate.loops.work.stops import INDEX, LoopSource, Stop
from quorate.training.script import NOT_YET_KNOWN
from tests.loops.work.stand_ins import SlowLink

PLAIN = LoopSource([], is_read=True)


class Watch:
    """Stands for a `CallWatch`."""

    suspect = ""
    starts = 0

    def start(self):
        self.starts += 1

    def find_suspect(self):
        return self.suspect


class Process:
    def __init__(self):
        self.link = SlowLink(Clock())
        self.sitting_out = SittingOut(self.link, self.link.log)
        self.sitting_out.watch = self.watch = Watch()

    def iterate(self, is_ordinary=True, collectives=0, source=PLAIN, steps=1, observed=""):
        """Return whether an accumulation of three items was left out."""
        is_due = self.sitting_out.is_due(is_ordinary)
        if is_due:
            self.sitting_out.sit_out()
        if collectives:
            self.link.collectives += collectives
        self.sitting_out.end_step(source, steps, observed)
        return is_due


def test_ordinary_iterations_are_left_out_once_one_has_been_watched():
    process = Process()
    assert not process.iterate(is_ordinary=False, collectives=1)
    assert process.link.obstacle == NOT_YET_KNOWN
    assert not process.iterate()
    assert process.link.obstacle == ""
    assert process.iterate(collectives=1)  # which is not the script's
    assert not process.iterate(is_ordinary=False, collectives=1)
    assert process.iterate()
    process.link.behind = False
    assert not process.iterate()
    assert process.link.clock.time == 2
    assert process.watch.starts == 1
    assert not process.sitting_out.has_collectives


def test_the_plan_does_not_wait_for_the_verdict_on_the_body_but_the_process_does():
    process = Process()
    process.iterate(observed=NOT_YET_KNOWN)
    assert process.link.obstacle == ""
    assert not process.iterate(observed=NOT_YET_KNOWN)
    assert not process.iterate()
    assert process.iterate()


def test_a_collective_call_in_a_later_ordinary_iteration_is_an_obstacle_for_good():
    process = Process()
    process.link.behind = False
    for collectives in (0, 1, 1, 0):
        process.iterate(collectives=collectives)
    process.link.behind = True
    assert not process.iterate()
    assert process.sitting_out.has_collectives
    assert len(process.link.lines) == 1


def test_nothing_is_left_out_if_collective_calls_can_not_be_counted():
    process = Process()
    process.link.collectives = None
    assert [process.iterate(), process.iterate()] == [False, False]


def test_a_function_that_may_make_a_collective_call_is_an_obstacle():
    process = Process()
    process.watch.suspect = "Meter.update"
    assert [process.iterate(), process.iterate()] == [False, False]
    assert process.link.obstacle.startswith("`Meter.update` runs in each step")
    assert not process.sitting_out.has_collectives


@pytest.mark.parametrize(
    ("found", "steps", "obstacle"),
    [
        ({"is_read": False}, 1, "source is unknown"),
        ({}, 2, "several steps"),
        ({"unknown": ("LINE",)}, 1, "LINE"),
        ({"limit": "LINE"}, 1, "LINE"),
        ({"stops": [Stop(INDEX, 0, 9, "LINE")]}, 1, ""),
    ],
)
def test_a_loop_whose_conditions_are_not_known_runs_all_iterations(found, steps, obstacle):
    process = Process()
    process.iterate(source=PLAIN._replace(**found), steps=steps)
    assert obstacle in process.link.obstacle
    assert process.iterate() == (not obstacle)


def test_a_counter_of_the_script_that_decides_something_is_an_obstacle():
    process = Process()
    process.iterate(observed="LINE")
    assert process.link.obstacle == "LINE"
    assert not process.iterate(observed="LINE")

"""Which iterations a pass runs. The first step of a run skips nothing, so the second has the credit of both."""

from __future__ import annotations

import sys
from itertools import islice

import pytest
from torch.optim.lr_scheduler import StepLR

import quorate
from quorate.core.errors import QuorateError
from quorate.loops.work.divider import Divider
from quorate.loops.work.items import Counts, Items
from quorate.loops.work.passes import Passes
from quorate.loops.work.stops import INDEX, STEPS, LoopSource, Stop
from quorate.loops.work.weights import Weight
from tests.loops.work.stand_ins import Link, SlowLink, Worker, run_script

PLAIN = LoopSource([], is_read=True)


@pytest.fixture(autouse=True)
def without_hidden_collectives(monkeypatch):
    monkeypatch.setattr("quorate.loops.source.hidden_collectives.CallWatch.find_suspect", lambda _: "")


class Script(Worker):
    def __init__(self, gain=4, link=Link, length=None, schedulers=0):
        super().__init__(gain, link)
        self.schedulers = [StepLR(self.optimizer, 1, 0.9) for _ in range(schedulers)]
        if schedulers:
            self.optimizer.step()
        self.weight = Weight()
        place = self.begin_clock()
        divider = Divider(self._script, self.gradients, place, self.link)
        self.passes = Passes(self._script, self.link, place, self.schedulers, length, self.weight, divider)
        self.skips = []

    def iterate(self, count, *stops, start=0, batches=1, steps=1, **found):
        """Yield the positions of a pass that makes `steps` steps after every `batches` items."""
        source = PLAIN._replace(stops=list(stops), **found)
        items = count if isinstance(count, Items) else Counts(0, count)
        for position, _ in self.passes.run(items, start, source, lambda *skip: self.skips.append(skip)):
            if (position + 1) % batches == 0:
                for _ in range(steps):
                    self.step()
            yield position

    def run(self, *args, **kwargs):
        return list(self.iterate(*args, **kwargs))


def test_passes_skip_by_the_gain_and_run_their_last_iteration():
    script = Script()
    assert script.run(19) == [0, 1, 8, 12, 16, 18]
    assert script.run(19) == [0, 9, 13, 17, 18]  # with a credit of 6 * 4 - 19 from the first pass
    assert (script.clock.time, script.clock.made, script.clock.passes) == (38, 11, 2)
    assert script.clock.is_used
    assert not script.clock.is_running
    assert script.link.warnings == []


def test_whole_accumulations_are_skipped():
    script = Script(gain=3)
    assert script.run(18, batches=2, steps=3) == [0, 1, 2, 3, 12, 13, 16, 17]
    assert script.skips == [(0, 0), (8, 12), (2, 3), (0, 0)]
    assert script.clock.time == 27


def test_credit_beyond_that_of_four_iterations_expires():
    script = Script(gain=3)
    stops = [Stop(INDEX, at) for at in range(10)]
    assert script.run(26, *stops, steps=2) == [*range(10), 24, 25]  # 4 * 3 are kept, and the last step adds 2


@pytest.mark.parametrize(
    ("stop", "options", "expected"),
    [
        (Stop(INDEX, 5), {}, [0, 1, 5, 12, 15]),
        (Stop(INDEX, 105), {"start": 100}, [0, 1, 5, 12, 15]),
        (Stop(INDEX, 5), {"start": None}, [0, 1, 5, 12, 15]),
        (Stop(STEPS, 5), {"start": 100}, [0, 1, 4, 12, 15]),
        (Stop(STEPS, 10), {"steps": 2}, [0, 1, 4, 12, 15]),
        (Stop(INDEX, 1, 5), {}, [0, 1, 6, 11, 15]),
        (Stop(INDEX, 1, 4), {}, [0, 1, 8, 12, 15]),
        (Stop(INDEX, 9, 10), {"batches": 2}, [0, 1, 2, 3, 8, 9, 14, 15]),
        (Stop(INDEX, 9, 9), {"batches": 2}, [0, 1, 2, 3, 14, 15]),
    ],
)
def test_a_stop_is_run_unless_its_period_is_below_five_steps(stop, options, expected):
    assert Script().run(16, stop, **options) == expected


def test_the_last_step_of_the_run_is_made_and_skipping_goes_on_after_it():
    assert Script(length=12).run(16, steps=2) == [0, 1, 5, 12, 15]


def test_a_latecomer_skips_the_stops_that_the_others_have_passed():
    script = Script(gain=1)
    script.clock.due = 13
    script.clock.is_behind = True
    assert script.run(15, Stop(INDEX, 0, 5)) == [0, 1, 13, 14]


def test_schedulers_are_called_as_often_as_on_one_machine():
    script = Script(schedulers=4)
    once, twice, late, rare = script.schedulers
    for position in script.iterate(30):
        once.step()
        twice.step()
        twice.step()
        if position >= 8:
            late.step()
        if position in (8, 20):
            rare.step()
    assert [each.last_epoch for each in script.schedulers] == [30, 60, 22, 2]


def test_nested_passes_are_refused():
    script = Script()
    outer = script.iterate(5)
    next(outer)
    script.run(3)
    with pytest.raises(QuorateError, match="run at once"):
        next(outer)


def test_closing_an_abandoned_pass_does_not_stop_the_clock_of_the_next():
    script = Script()
    abandoned = script.iterate(5)
    next(abandoned)
    current = script.iterate(5)
    next(current)
    abandoned.close()
    assert script.clock.is_running
    current.close()
    assert not script.clock.is_running


def test_a_slow_process_runs_only_the_first_iterations_the_stops_and_the_last():
    script = Script(gain=1, link=SlowLink, schedulers=2)
    positions = []
    for position in script.iterate(12, Stop(INDEX, 0, 4), Stop(INDEX, 0, 1)):
        positions.append(position)
        script.schedulers[0].step()
    assert positions == [0, 1, 4, 8, 11]
    assert script.clock.time == script.schedulers[0].last_epoch == 12
    assert sys.getprofile() is None
    script.passes.report.finish(script.link.own_seconds, workers=2)
    assert "alone would need about 24 s" in script.link.lines[-1]


def test_a_slow_process_runs_two_accumulations_of_each_pass_and_the_last():
    script = Script(gain=1, link=SlowLink)
    assert [script.run(12, batches=2) for _ in range(2)] == [[0, 1, 2, 3, 10, 11]] * 2


def test_a_slow_process_reads_a_stream_on_with_the_others():
    script = Script(gain=1, link=SlowLink)
    items = Items(iter(range(100)), script.link.place, 0)
    assert list(islice(script.iterate(items, Stop(INDEX, 8), batches=2), 5)) == [0, 1, 2, 3, 8]
    assert items.take(9) == 9 * 4


def test_a_slow_process_with_collective_calls_runs_all_iterations():
    script = Script(gain=1, link=SlowLink)
    for _ in script.iterate(6):
        script.link.collectives += 1
    assert script.link.collectives == 6
    assert script.passes.report.steps_wait


@pytest.mark.parametrize(
    ("length", "data", "ending"),
    [
        (104, 72, ". Estimated remaining time: 60 s (one machine: 80 s)"),  # 40 steps
        (None, 72, ". Estimated remaining time of this loop: 48 s (one machine: 64 s)"),  # 24 items, or 32 steps
        (None, range(54), ". Estimated epoch time: 108 s (one machine: 2.4 min)"),  # 72 steps
        (None, None, ""),
    ],
)
def test_the_forecast_is_for_the_end_that_is_known(length, data, ending):
    # It comes after 32 steps, which have done the work of 64, or of 48 items.
    script = Script(gain=2, length=length)
    if isinstance(data, range):
        data = Items(data, script.link.place, 0)
    list(islice(script.iterate(data, batches=3, steps=4), 25))
    assert script.link.lines[0].startswith("step 8: a step takes about 3 s")
    assert script.link.lines[1:] == ["step 32: each step now does the work of 2.0 steps" + ending]
    script.passes.report.finish(script.link.own_seconds, workers=2)
    assert script.link.lines[-1].startswith("finished: 32 steps did the work of 64 ")


def test_conditions_that_are_too_frequent_to_be_met_are_named_once():
    stops = [Stop(INDEX, 0, 4)]  # in a branch that is turned off
    for counter, periods in {INDEX: (3, 4, 14, 15), STEPS: (2, 3, 9, 10)}.items():
        stops += [Stop(counter, 0, each, f"{counter}%{each}") for each in periods]
    script = Script()
    script.run(30, *stops, batches=3, steps=2)
    script.run(30, *stops, Stop(INDEX, 0, 5, "new"), batches=3, steps=2)
    beginnings = [each.split()[0] for each in script.link.warnings]
    assert beginnings == ["index%4", "index%14", "steps%3", "steps%9", "new"]


def test_an_incomplete_first_accumulation_causes_no_warning():
    script = Script(gain=1)
    for position, _ in script.passes.run(Counts(0, 10), 0, LoopSource([Stop(INDEX, 0, 3)])):
        if position % 3 == 0:
            script.step()
    assert script.link.warnings == []


@pytest.mark.parametrize(
    ("found", "text"),
    [
        ({"unknown": ("LINE",)}, "LINE may miss counts"),
        ({"limit": "LINE"}, "LINE counts only"),
    ],
)
def test_each_finding_in_the_source_has_its_warning_once_something_is_skipped(found, text):
    script = Script(gain=1)
    script.run(9, **found)
    assert script.link.warnings == []
    script.gain = 4
    script.run(9, **found)
    (warning,) = script.link.warnings
    assert text in warning


def count_rate_warnings(script, rates, **options):
    for position in script.iterate(len(rates), **options):
        script.optimizer.param_groups[0]["lr"] = float(rates[position])
    script.gain = 4
    script.run(9, **options)
    return sum("learning rate" in each for each in script.link.warnings)


def test_nine_rates_in_the_first_sixteen_steps_are_taken_for_a_schedule():
    assert count_rate_warnings(Script(gain=1), [1] * 7 + list(range(1, 20)), start=None) == 1
    assert count_rate_warnings(Script(gain=1), [1] * 8 + list(range(1, 20)), start=None) == 0


def test_a_schedule_that_may_follow_the_clock_causes_no_warning():
    rates = range(1, 20)
    assert count_rate_warnings(Script(gain=1), rates) == 0
    reading = Script(gain=1)
    reading.clock.was_read = True
    assert count_rate_warnings(reading, rates, start=None) == 0
    scheduled = Script(gain=1, schedulers=2)
    for _ in scheduled.iterate(2):
        scheduled.schedulers[0].step()
    assert count_rate_warnings(scheduled, rates, start=None) == 0


@pytest.mark.parametrize(("trained", "most"), [(0, 1), (6, 3)])
def test_a_pass_without_steps_is_named_if_it_is_longer_than_an_accumulation(trained, most):
    script = Script()
    script.run(trained, batches=3)
    script.run(most, steps=0)
    assert script.link.warnings == []
    script.run(most + 1, steps=0)
    assert "has made no step" in script.link.warnings[0]


def test_an_iterator_that_runs_out_is_named():
    script = Script(gain=1)
    assert script.run(Items(iter(range(13)), script.link.place, 0)) == [0, 1, 2, 3]
    assert "the work of 4 of its 13 items" in script.link.warnings[0]


def test_the_first_iteration_of_a_pass_is_not_taken_for_an_ordinary_one():
    script = Script(gain=1, link=SlowLink)
    script.run(1)
    assert script.run(6) == [0, 1, 2, 5]


@pytest.mark.parametrize("batches", [1, 3])
@pytest.mark.parametrize("link", [Link, SlowLink])
def test_the_weights_of_a_pass_add_up_to_its_length(link, batches):
    script = Script(gain=3.5, link=link)
    for length in (60, 61, 7):
        assert sum(script.weight.value for _ in script.iterate(length, Stop(INDEX, 20), batches=batches)) == length
        assert script.weight.value == 1


@pytest.mark.parametrize("gain", [1, 1.5, 4])
def test_a_process_that_leaves_out_a_batch_makes_no_more_steps_than_the_others(gain):
    def count_steps(left_out):
        script = Script(gain)
        script.run(20)
        before = script.clock.made
        for number, _ in enumerate(script.passes.run(Counts(0, 30), 0, PLAIN._replace(stops=[Stop(INDEX, 0, 10)]))):
            if number != left_out:
                script.step()
        return script.clock.made - before, script.passes.is_regular

    regular, is_regular = count_steps(None)
    assert is_regular
    for left_out in range(regular):
        steps, is_regular = count_steps(left_out)
        assert regular - 1 <= steps <= regular
        assert not is_regular


def test_schedulers_and_weights_catch_up_with_the_steps_of_other_processes():
    script = Script(schedulers=1)
    for _ in script.iterate(10):
        script.schedulers[0].step()
    script.clock.missed = 3
    script.passes.catch_up()
    assert script.schedulers[0].last_epoch == 13
    assert sum(script.weight.value for _ in script.iterate(10)) == 13


def test_a_call_under_a_condition_is_not_repeated_although_each_iteration_meets_that():
    script = Script(gain=8, schedulers=1)
    for position in script.iterate(60, Stop(INDEX, 4, 5)):
        if position % 5 == 4:
            script.schedulers[0].step()
    assert script.schedulers[0].last_epoch == 12


@pytest.mark.parametrize(("header", "length"), [("split(range(40))", 40), ("zip(split(range(400)), range(40))", None)])
def test_only_a_loop_that_follows_the_clock_has_a_known_length(header, length):
    worker = Worker()
    with worker.open():
        run_script(f"for _ in {header}:\n    worker.step()", {"worker": worker, "split": quorate.split_work})
    assert worker.clock.get_length() == length

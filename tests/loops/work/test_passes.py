"""Which iterations a pass computes. The first step of a run saves nothing, so the second has the credit of both."""

from __future__ import annotations

from contextlib import ExitStack
from itertools import islice

import pytest
import torch
from torch.optim.lr_scheduler import StepLR

from quorate.core.errors import QuorateError
from quorate.loops.parties.party import Party
from quorate.loops.step.hooks import StepHooks
from quorate.loops.work.divider import Divider
from quorate.loops.work.items import Counts, Items
from quorate.loops.work.passes import Passes
from quorate.loops.work.weights import Weight
from tests.loops.work.stand_ins import Link, SlowLink, Worker

HOOKS = ExitStack()


@pytest.fixture(autouse=True)
def remove_hooks():
    with HOOKS:
        yield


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
        StepHooks(self.optimizer, self._run_step, HOOKS)
        self.skips = []

    def iterate(self, count, batches=1, steps=1):
        """Yield the positions of a pass that makes `steps` steps after every `batches` items."""
        items = count if isinstance(count, Items) else Counts(0, count)
        for position, _ in self.passes.run(items, 0, lambda *skip: self.skips.append(skip)):
            if (position + 1) % batches == 0:
                for _ in range(steps):
                    self.step()
            yield position

    def run(self, count, **options):
        """Return the positions that are computed, after checking that the script has got all."""
        roles = [(position, self.is_repeating) for position in self.iterate(count, **options)]
        assert [position for position, _ in roles] == list(range(len(roles)))
        return [position for position, is_repeat in roles if not is_repeat]


def test_passes_repeat_by_the_gain_and_compute_their_last_iteration():
    script = Script()
    assert script.run(19) == [0, 1, 8, 12, 16, 18]
    assert script.run(19) == [0, 9, 13, 17, 18]  # with a credit of 6 * 4 - 19 from the first pass
    assert (script.clock.time, script.clock.made, script.clock.passes) == (38, 11, 2)
    assert script.clock.is_used
    assert not script.clock.is_running
    assert script.link.warnings == []


def test_whole_accumulations_are_repeated():
    script = Script(gain=3)
    assert script.run(18, batches=2) == [0, 1, 2, 3, 12, 13, 16, 17]
    assert script.clock.time == 9


def test_credit_beyond_that_of_four_iterations_expires():
    script = Script(gain=3)
    for _ in range(10):
        script.run(1)
    assert script.run(16) == [0, 15]  # 4 * 3 are kept, and the last step adds 2


def test_the_last_step_of_the_run_is_computed_and_repeats_go_on_after_it():
    assert Script(length=6).run(16) == [0, 1, 5, 12, 15]


def test_at_the_highest_gain_every_place_of_a_period_is_computed_equally_often():
    script = Script(gain=2)
    script.link.party = Party(None, None, 2, print, print)
    computed = script.run(400)
    assert len(computed) == pytest.approx(200, abs=3)
    assert sum(each % 2 for each in computed) == pytest.approx(100, abs=20)


def test_a_latecomer_skips_what_the_others_have_done_and_calls_its_schedulers_for_that():
    script = Script(gain=1, schedulers=2)
    script.clock.due = 13
    script.clock.is_behind = True
    once, twice = script.schedulers
    weights = {}
    for position in script.iterate(15):
        once.step()
        twice.step()
        twice.step()
        weights[position] = script.weight.value
    assert weights == {0: 1, 1: 1, 13: 12, 14: 1}
    assert (11, 11) in script.skips
    assert (once.last_epoch, twice.last_epoch) == (15, 30)


def test_a_worker_that_falls_behind_later_skips_nothing():
    script = Script(gain=1)
    script.run(4)
    script.clock.due = 17
    script.clock.is_behind = True
    assert script.run(15) == [0, 13, 14]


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


def test_a_slow_process_computes_only_the_first_iterations_and_the_last():
    script = Script(gain=1, link=SlowLink)
    assert script.run(12) == [0, 1, 11]
    assert script.clock.time == 12
    script.passes.report.finish(script.link.own_seconds, workers=2)
    assert "alone would need about 24 s" in script.link.lines[-1]


def test_a_slow_process_computes_two_accumulations_of_each_pass_and_the_last():
    script = Script(gain=1, link=SlowLink)
    assert [script.run(12, batches=2) for _ in range(2)] == [[0, 1, 2, 3, 10, 11]] * 2


def test_a_slow_process_reads_a_stream_on_with_the_others():
    script = Script(gain=1, link=SlowLink)
    items = Items(iter(range(100)), script.link.place, 0)
    assert list(islice(script.iterate(items, batches=2), 10)) == list(range(10))
    assert script.clock.made == 5
    assert items.take(10) == 10 * 4


def test_a_slow_process_with_collective_calls_computes_all_iterations():
    script = Script(gain=1, link=SlowLink)
    for _ in script.iterate(6):
        assert not script.is_repeating
        script.link.collectives += 1
    assert script.passes.report.steps_wait


@pytest.mark.parametrize(
    ("length", "data", "ending"),
    [
        (104, 300, ". Estimated remaining time: 60 s (one machine: 80 s)"),  # 40 steps
        (None, 288, ". Estimated remaining time of this loop: 48 s (one machine: 64 s)"),  # 96 items, or 32 steps
        (None, range(216), ". Estimated epoch time: 108 s (one machine: 2.4 min)"),  # 72 steps
        (None, None, ""),
    ],
)
def test_the_forecast_is_for_the_end_that_is_known(length, data, ending):
    # It comes after 32 steps, which have done the work of 64, or of 192 items.
    script = Script(gain=2, length=length)
    if isinstance(data, range):
        data = Items(data, script.link.place, 0)
    list(islice(script.iterate(data, batches=3), 193))
    assert script.link.lines[0].startswith("step 8: a step takes about 3 s")
    assert script.link.lines[1:] == ["step 32: each step now does the work of 2.0 steps" + ending]
    script.passes.report.finish(script.link.own_seconds, workers=2)
    assert script.link.lines[-1].startswith("finished: 32 steps did the work of 64 ")


@pytest.mark.parametrize(("trained", "most"), [(0, 1), (6, 3)])
def test_a_pass_without_steps_is_refused_if_it_calls_a_model_for_longer_than_an_accumulation(trained, most):
    script = Script()
    findings = script.script.findings
    script.run(trained, batches=3)
    script.run(most + 5, steps=0)  # as a resumed script does that leaves out the batches that it has had
    for count in (most, most + 1):
        findings.raise_deferred()
        for _ in script.iterate(count, steps=0):
            script.model(torch.ones(1))
    with pytest.raises(QuorateError, match="made no step"):
        findings.raise_deferred()


def test_an_iterator_that_runs_out_still_gives_all_iterations():
    script = Script(gain=1)
    assert script.run(Items(iter(range(13)), script.link.place, 0)) == list(range(13))


def test_the_first_iteration_of_a_pass_is_not_taken_for_an_ordinary_one():
    script = Script(gain=1, link=SlowLink)
    script.run(1)
    assert script.run(6) == [0, 1, 2, 5]


@pytest.mark.parametrize("batches", [1, 3])
@pytest.mark.parametrize("link", [Link, SlowLink])
def test_a_script_that_weights_its_iterations_counts_each_once(link, batches):
    script = Script(gain=3.5, link=link)
    for length in (60, 61, 7):
        assert [script.weight.value for _ in script.iterate(length, batches=batches)] == [1] * length


@pytest.mark.parametrize("gain", [1, 1.5, 4])
def test_a_process_that_leaves_out_a_batch_makes_no_more_steps_than_the_others(gain):
    def count_steps(left_out):
        script = Script(gain)
        script.run(20)
        before = script.clock.made
        computed = 0
        for _ in script.passes.run(Counts(0, 30), 0):
            computed += not script.is_repeating
            if computed - 1 != left_out:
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

from __future__ import annotations

from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest
import torch

from quorate.engines.processes.coroutines import drive
from quorate.exchange.aggregators.median import median
from quorate.exchange.exchange import Exchange
from quorate.programs.auto_choice import for_recipe
from quorate.programs.auto_choice.drift import Drift, Limits
from quorate.programs.auto_choice.for_recipe import RecipeChooser
from quorate.programs.auto_choice.policy import Choice
from quorate.programs.auto_choice.timings import Forecaster, Timings
from quorate.programs.auto_choice.ways import Way
from tests.programs.auto_choice.stand_ins import Answers, Recipe, make_policy

EQUAL = Timings((10.0,) * 3, 3.0)  # a step takes a second, and three alone


def test_limits_are_not_relaxed_in_the_last_15_percent_of_the_steps():
    for done, period in ((850, 8), (851, 4)):
        chooser = make_policy(RecipeChooser, Recipe(), done, steps=1000)
        chooser._measure_drift = Answers((Drift(), 2.0, Limits(period=8)))
        chooser._choose = Answers(None)
        before = Choice(Way(), Limits(period=4))
        drive(chooser.check(before))
        assert chooser._choose.calls == [(before, Drift(), 2.0, Limits(period=period))]


def test_checks_and_periods_suit_the_length_of_the_run():
    choosers = [make_policy(RecipeChooser, Recipe(), done, steps=800) for done in (100, 795, 800)]
    assert [each._steps_to_routine_check() for each in choosers] == [100 / 2, 800 / 8, 800 / 8]
    assert [each._longest_period(EQUAL) for each in choosers] == [16, 5, 1]  # 16² is just below 800 / 3


def test_averages_overlap_only_without_momentum():
    for momentum in (0.0, 0.9):
        chooser = make_policy(RecipeChooser, Recipe(partial(torch.optim.SGD, momentum=momentum)))
        options = chooser._make_forecaster(EQUAL).options
        assert (bool(options.travelling), options.workers.adaptive_rate) == (not momentum, False)


@pytest.fixture
def measure(monkeypatch):
    """Measures given speeds and a latency of 7 s; `costs` are those of all workers, and of the faster ones."""

    async def measure_links(node, training, timings):
        return replace(timings, latency=7.0)

    def run(speeds, costs=(2.0, 1.0), slow_links=(), exchange=None, sends=True, **attributes):
        chooser = make_policy(RecipeChooser, Recipe(smallest_batch=1, **attributes), size=len(speeds.rates))
        chooser = replace(chooser, exchange=exchange or Exchange())
        chooser.node.worker.supports_point_to_point = sends
        chooser._best_future_cost = lambda timings, limits: costs[bool(timings.left_out)]
        monkeypatch.setattr(for_recipe, "measure_speeds", Answers(speeds))
        monkeypatch.setattr(for_recipe, "find_slow_links", Answers(set(slow_links)))
        timings = drive(chooser._measure(EQUAL, Limits(), Way()))
        assert for_recipe.measure_speeds.calls[0][-3:] == (100, chooser.total, EQUAL.rates)
        return timings

    monkeypatch.setattr(for_recipe, "measure_links", measure_links)
    return run


def test_nobody_is_left_out_with_own_data_or_distrust(measure):
    attacked = SimpleNamespace(aggregator=Exchange().aggregator, adversary=object())
    expected = replace(EQUAL, alone=0.0, latency=7.0)
    assert measure(EQUAL, slow_links=[1], any_data=False) == expected
    assert measure(EQUAL, slow_links=[1], exchange=Exchange(aggregator=median)) == expected
    assert measure(EQUAL, slow_links=[1], exchange=attacked) == expected


def test_links_are_not_measured_if_one_machine_is_about_as_fast_as_all(measure):
    assert [measure(replace(EQUAL, alone=each)).latency for each in (0.0, 1.06, 1.08)] == [7, 32 * 1.06, 7]


def test_slow_workers_are_left_out_if_two_remain_and_are_clearly_faster(measure):
    assert measure(EQUAL, (1.26, 1.17), [1]).left_out == (1,)
    assert measure(EQUAL, (1.26, 1.18), [1]).left_out == ()
    assert measure(EQUAL, (1.25, 1.0), [1]).left_out == ()  # the links matter too little to be measured
    assert measure(Timings((5.0,) * 3, 6.0), (2.4, 1.0), [1]).left_out == ()
    assert measure(EQUAL, slow_links=[1], sends=False).left_out == ()
    assert measure(EQUAL, slow_links=[1, 2]).left_out == ()
    assert measure(Timings((20.0, 20.0, 20.0, 1.0), 2.0), slow_links=[1]).left_out == (1, 3)


@pytest.mark.parametrize(
    ("alone", "any_data", "rank"), [(2.12, True, 1), (2.16, True, -1), (0, True, -1), (1, False, -1)]
)
def test_the_fastest_machine_trains_alone_unless_all_are_7_percent_faster(monkeypatch, alone, any_data, rank):
    trials = Answers(None)
    monkeypatch.setattr(Forecaster, "time_exchanges", trials)
    chooser = make_policy(RecipeChooser, Recipe(smallest_batch=1, any_data=any_data))
    way, _ = drive(chooser._pick_strategy(Timings((2.5, 10.0, 2.5), alone), Limits(period=4, compression=1), None))
    assert (way.alone, way.seconds) == (rank, alone if rank == 1 else 2)
    assert trials.calls == [(chooser.node.worker, 4, 1, 100, 9900)]

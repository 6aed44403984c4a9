"""The weights and the factors of the learning rate that a server sets."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from quorate.exchange.codecs.int2 import Int2
from quorate.exchange.exchange import Exchange
from quorate.programs.rounds.messages import Schedule
from quorate.programs.rounds.rates import Rates
from quorate.programs.rounds.record import Record
from quorate.programs.rounds.scripts import Scripts
from quorate.programs.scaling import rule
from quorate.programs.scaling.lateness import find_trust
from quorate.programs.scaling.measure import Measured
from tests.programs.rounds.parts import ADAPTIVE, ROBUST, WHOLE, Observer, contribute, make_method, make_round, vary

UNEQUAL = make_round(weights={3: 0.5, 5: 0.25}, speeds={3: 0.8, 5: 0.4})


def make_rates(pace=ADAPTIVE, clock=1, step=10, **settings):
    """Return the rates of four workers, their record, and the lines of the log."""
    scripts = Scripts(schedule=Schedule(clock=clock))
    record = Record(training=1, version=1, step=step, pace=pace, workers=[1, 2, 3, 4], scripts=scripts)
    observer = Observer()
    rates = Rates(make_method(adaptive_rate=pace.adaptive_rate, **settings), record, observer)
    return rates, record, observer.lines


def test_each_step_counts_by_its_samples_and_its_lag():
    rates, _, _ = make_rates()
    excess = 1.25**0.5  # late workers make 1.25 times the steps of the timely one
    counts = {3: 0.5, 5: 0.25 * find_trust(1, excess), 7: 0.25 * find_trust(1, 6 * excess)}
    total = counts[3] + 0.5 * counts[5] + 0.75 * counts[7]
    weights = rates.weigh(UNEQUAL, {7: (0.75, 6)}).weights
    assert weights == pytest.approx({worker: each / total for worker, each in counts.items()})


def test_lags_weigh_more_if_slow_workers_make_most_of_the_steps():
    rates, _, _ = make_rates()
    speeds = dict(enumerate([1.0, 0.75] + [0.5] * 14))  # four times the steps of the first two
    weights = rates.weigh(make_round(weights=dict.fromkeys(speeds, 1.0), speeds=speeds), {}).weights
    assert weights[2] / weights[0] == pytest.approx(find_trust(1, 2))


def test_workers_without_steps_have_equal_weights():
    rates, _, _ = make_rates()
    assert rates.weigh(make_round(), {}).weights == {}
    weights = rates.weigh(make_round(weights={1: 0.5, 2: 0.5}, speeds={1: 0.0, 2: 0.0}), {}).weights
    assert weights[1] == weights[2] > 0


@pytest.mark.parametrize(
    "settings", [{"clock": 0}, {"pace": WHOLE}, {"weighting": "equal"}, {"pace": vary(ADAPTIVE, skew=0.5)}]
)
def test_weights_stay_without_an_adaptive_clock_or_if_all_data_must_count(settings):
    rates, _, _ = make_rates(**settings)
    rates.adapt_pace()
    assert rates.weigh(UNEQUAL, {}) == UNEQUAL


RESTARTED = (1 / 16 + 15 / 16 * (1 / 4 + 1.5 * 0.38 * 1.5**0.5 / 11 ** (1 / 3)) ** 2) ** -0.5  # from a risk of 1 / 4


@pytest.mark.parametrize(
    ("settings", "boost"),
    [
        ({"clock": 0}, 4),
        ({"clock": 0, **ROBUST}, 2),
        ({}, RESTARTED),
        ({"has_fixed_length": True}, RESTARTED),
        ({"max_gain": 1.5}, 1.5),
    ],
)
def test_a_restarted_server_continues_with_at_most_the_stored_boost(settings, boost):
    rates, record, _ = make_rates(vary(ADAPTIVE, boost=4.0), **settings)
    rates.adapt_pace()
    assert record.pace.boost == pytest.approx(boost)


def test_the_stretch_follows_the_fixed_or_else_the_measured_overlap():
    for fixed, measured, overlap in ((2, 4, 2), (None, 4, 4), (None, 9, 6), (None, 0, 1)):
        pace = vary(ADAPTIVE, period=3, fragments=2, overlap=measured)
        rates, record, _ = make_rates(pace, step=1000, overlap=fixed, lookahead=2.0)
        rates.adapt_pace()
        assert record.pace.stretch == pytest.approx(1 + 2 / (3 + overlap))


def test_the_rate_is_the_median_unless_most_workers_have_made_under_half_a_cycle(monkeypatch):
    update = Mock(wraps=rule.update)
    monkeypatch.setattr(rule, "update", update)
    for step, made, rate in ((50, 4, 0.2), (50, 3, 0.0), (6, 3, 0.2)):
        rates, _, _ = make_rates(vary(ADAPTIVE, period=4, fragments=2), step=step)
        rates.adapt_pace()
        counted = [contribute(made=1, rate=0.9), contribute(made=made, rate=0.1), contribute(made=50, rate=0.2)]
        rates.measure(make_round(), {1: Measured(0.5, 2.0)}, dict(enumerate(counted, 1)))
        assert update.call_args.args[2:] == (1, Measured(0.5, 2.0), rate)


@pytest.mark.parametrize(
    ("settings", "fidelities", "notes_ages"),
    [
        ({"is_adaptive": True}, [0.58], True),
        ({"is_adaptive": True, "clock": 0, "pace": vary(ADAPTIVE, is_coarse=True)}, [0.42], False),
        ({"summed": 2}, [], False),
    ],
)
def test_the_watch_gets_readable_regular_rounds_and_the_ages_of_adam_with_a_clock(settings, fidelities, notes_ages):
    rates, _, _ = make_rates(uplink=Exchange(Int2()), **settings)
    rates.watch = Mock(skew=0.0)
    for is_final in (False, True):
        rates.measure(make_round(is_final=is_final), {}, {})
    assert [each.args[2] for each in rates.watch.add.call_args_list] == fidelities
    assert rates.watch.note_ages.called == notes_ages


@pytest.mark.parametrize(("settings", "skew", "text"), [({}, 0.46, "46% of their drift"), (ROBUST, 0, "workers lie")])
def test_a_skew_is_reported_once_and_corrected_unless_workers_may_lie(settings, skew, text):
    rates, record, lines = make_rates(**settings)
    for rates.watch.skew, count in ((0.0, 0), (0.456, 1), (0.456, 1)):
        rates.measure(make_round(), {}, {})
        assert len(lines) == count
    assert record.pace.skew == skew
    assert text in lines[0]


def test_a_fixed_pace_ignores_a_skew():
    record = Record(training=1, version=1, step=1, pace=WHOLE)
    rates = Rates(make_method(pace=WHOLE, lookahead=1.0), record, Observer())
    rates.watch.skew = 0.5
    rates.measure(make_round(), {}, {})
    rates.adapt_pace()
    assert record.pace == WHOLE


def test_a_warning_says_once_that_the_momentum_of_a_worker_hides_a_skew():
    rates, _, lines = make_rates()
    for momenta, count in (([1.0], 0), ([0.0, 0.9], 0), ([0.9, 0.99], 1), ([1.0, 0.99], 1)):
        rates.measure(make_round(), {}, {worker: contribute(momentum=each) for worker, each in enumerate(momenta, 1)})
        assert len(lines) == count


def test_spare_workers_are_named_after_128_steps_and_whenever_the_run_is_four_times_as_long():
    rates, record, lines = make_rates(step=10)
    rates.weigh(UNEQUAL, {})
    for record.step in (137, 138, 551, 552):
        rates.measure(make_round(), {}, {})
    assert [each.split(",")[0] for each in lines] == ["step 138: without `w5`", "step 552: without `w5`"]


def test_nobody_is_named_before_the_first_weights_or_without_a_spare_worker():
    rates, record, lines = make_rates()
    record.step = 500
    rates.measure(make_round(), {}, {})
    rates.weigh(make_round(weights={1: 1.0}, speeds={1: 1.0}), {})
    rates.measure(make_round(), {}, {})
    assert lines == []


def test_the_rate_adapts_while_the_trials_of_all_workers_allow_it():
    rates, record, _ = make_rates(WHOLE)
    for updates, adapts in (({1: True, 2: False}, False), ({1: True}, False), ({2: True}, True), ({3: False}, False)):
        rates.measure(make_round(), {}, {worker: contribute(bears_gain=each) for worker, each in updates.items()})
        assert record.pace.adaptive_rate == adapts
    record.workers.remove(3)
    rates.measure(make_round(is_final=True), {}, {})
    assert not record.pace.adaptive_rate
    rates.measure(make_round(), {}, {})
    assert record.pace.adaptive_rate


@pytest.mark.parametrize(("clock", "notes"), [(1, 1), (0, 0)])
def test_an_explosion_is_reported_once_if_there_is_a_clock(clock, notes):
    rates, _, lines = make_rates(clock=clock)
    for square in (1.0, 1.0, 1e6, 1e9):
        rates.measure(make_round(), {0: Measured(1.0, square)}, {1: contribute(made=10, rate=0.1)})
        rates.adapt_pace()
    assert ["`max_gain`" in each for each in lines] == [True] * notes


def test_no_explosion_is_reported_of_optimizers_that_warm_up_by_themselves():
    rates, _, lines = make_rates()
    for square in (1.0, 1.0, 1e6, 1e9):
        rates.measure(make_round(), {0: Measured(1.0, square)}, {1: contribute(made=10, rate=0.1, warms_up=True)})
        rates.adapt_pace()
    assert not lines

"""A curve is within 0.03 of the pooled rows' or withheld, and sites with rules locate nobody's time for it."""

import os
from dataclasses import replace

import numpy as np
import pytest

from quorate.core.errors import Forbidden
from quorate.sites.disclosure.requests.content_rules import find_support
from quorate.statistics.curve_bounds import accumulate_counts, bound_survival
from quorate.statistics.disclosure.answers.exits import Grid
from quorate.statistics.disclosure.answers.time_grid import CENSORED, EVENT, KINDS
from quorate.statistics.disclosure.answers.time_tree import build_tree
from quorate.statistics.grid_counts import search_grid
from tests.statistics.trials import RULES, Trial


def draw_trial(seed, way):
    """Return a trial with any unit of time, and perhaps ties, a fixed end, late entries or several rows per person."""
    chance = np.random.default_rng(seed)
    size = chance.choice([60, 150, 400, 1500])
    arm = chance.choice(3, size, p=[0.5, 0.35, 0.15]) % chance.integers(2, 4)
    scale = chance.choice([0.5, 12, 365, 4000])
    death = scale * chance.weibull(chance.choice([0.6, 1, 3]), size) * (1 + arm / 2)
    end = scale * np.minimum(chance.exponential(chance.choice([1, 3, 100]), size), chance.choice([1, 1.37, 100]))
    time = np.minimum(death, end)
    entry = time * chance.random(size) * (chance.random(size) < chance.choice([0.3, 1]))
    if scale > 1 and chance.random() < 0.6:
        time = np.ceil(time)
        entry = np.floor(entry)
    options = {
        "entry": entry,
        "person": np.arange(size) // 6 * 3 + np.arange(size) % 3,
        "min_cell": int(chance.choice([7, 12])),
        "times": tuple(scale * np.array([0.11, 0.25, 0.5, 1, 2])),
    }
    chosen = {name: value for name, value in options.items() if chance.random() < 0.25}
    if "entry" not in chosen:
        time[chance.random(size) < chance.choice([0, 0, 0.04, 0.2])] = 0
    return Trial(time, death <= end, arm, way=way, **chosen)


def estimate_with_statsmodels(time, died, entry):
    from statsmodels.duration.survfunc import SurvfuncRight

    # statsmodels counts a row as at risk at its entry time.
    with np.errstate(all="ignore"):
        curve = SurvfuncRight(time, died, entry=np.nextafter(entry, np.inf))
    return curve.surv_times, curve.surv_prob


@pytest.mark.slow
@pytest.mark.parametrize("way", ["sealed", "open", "plain"])
def test_shown_values_are_within_the_tolerance_of_statsmodels(way):
    errors = []
    for seed in range(300 if os.environ.get("QUORATE_ALL_CASES") else 15):
        trial = draw_trial(seed, way)
        for curve in trial.estimate_curves():
            errors += list(trial.measure_errors(curve, estimate_with_statsmodels))
            assert (np.diff([each.value for each in curve.survival]) <= 1e-12).all(), seed
            assert curve.times or curve.note
        assert max(errors, default=0) <= 0.03, seed
    print(f"{way}: {len(errors)} values, mean error {np.mean(errors):.4f}, largest {max(errors):.4f}")
    assert len(errors) > 100


def test_bounds_are_the_estimates_of_the_two_extreme_orders():
    # Of 20 rows, 4 die and 5 are censored while 2 enter. At the interval's end, 3 die and 10 are censored.
    counts = np.array([[0, 0, 5, 10], [0, 0, 4, 3], [20, 0, 2, 0]], dtype=float)
    lower, upper = bound_survival(accumulate_counts(counts), np.array([2, 3]))
    assert lower == pytest.approx([11 / 15, 11 / 15 * 10 / 13])
    assert upper == pytest.approx([1, 18 / 22 * 10 / 13])


@pytest.mark.integration
def test_the_last_day_of_a_fixed_follow_up_is_shown_and_no_later_one():
    time = np.r_[np.arange(3, 360, 6), 100, np.full(150, 365)]
    trial = Trial(time, np.arange(211) < 60, times=(180, 365, 400))
    (curve,) = trial.estimate_curves()
    assert curve.times == (0, 180, 365)
    assert trial.measure_errors(curve).max() < 0.01
    assert "Withheld at 400" in curve.note
    assert "nearest possible" not in curve.note
    (curve,) = Trial(time, np.arange(211) < 60, times=(180, 400)).estimate_curves()
    assert "Try 365 as `times` in [study]" in curve.note


def test_a_grid_that_is_too_rough_gives_no_value_without_rules_either():
    time = np.r_[np.full(40, 0.1), np.full(20, 0.2), np.full(20, 200)]
    (curve,) = Trial(time, time == 0.2, way="plain", times=(120,)).estimate_curves()
    assert curve.times == (0,)
    assert "many earlier times as `times`" in curve.note


@pytest.mark.integration
@pytest.mark.parametrize(
    ("deaths", "size", "settings", "expected"),
    [
        (5, 100, {}, 0.95),
        (4, 133, {}, None),
        (4, 134, {}, 1),
        (4, 133, {"way": "plain"}, None),
        (4, 134, {"way": "plain"}, 1),
        (4, 100, {"way": "plain", "min_cell": 1}, 0.96),
    ],
)
def test_time_zero_includes_its_events_or_is_withheld(deaths, size, settings, expected):
    time = np.repeat([0, 1, 365], [deaths, 20, size - deaths - 20])
    (curve,) = Trial(time, time < 365, times=(365,), **settings).estimate_curves()
    values = {time: each.value for time, each in zip(curve.times, curve.survival, strict=True)}
    assert values.get(0) == pytest.approx(expected)
    assert ("Time 0 has no value" in curve.note) == (expected is None)
    assert curve.at_start == size


def search(trial):
    grid = Grid(trial.schema, 0 if trial.study.curves_by else None)
    return trial.run(search_grid(grid, trial.study.min_cell))


def list_cuts(found, curve=0, kind=EVENT):
    """Return the times of a series' cuts; infinity stands for its total."""
    cuts = found.list_cuts()
    times = np.r_[0, build_tree().times.repeat(2), np.inf]
    return sorted(times[cuts.stop[cuts.series == KINDS * curve + kind]])


@pytest.mark.parametrize(
    ("early", "settings", "cuts"),
    [
        (5, {}, [365]),
        (4, {}, []),
        (5, {"person": np.r_[0, 1, 2, 0, 4:25]}, []),
        (5, {"person": np.r_[-1, 1:25]}, []),
        (9, {"min_cell": 6}, []),
        (6, {"min_cell": 6, "rules": replace(RULES, own_min_cell=6)}, [365]),
    ],
)
def test_a_cut_needs_enough_people_of_all_sites_on_both_sides(early, settings, cuts):
    time = np.repeat([200, 500], [early, 20])
    assert list_cuts(search(Trial(time, time > 0, **settings))[0]) == cuts


@pytest.mark.integration
@pytest.mark.parametrize(("censored", "cuts"), [(4, []), (5, [np.inf])])
def test_the_number_of_events_does_not_show_a_few_censorings(censored, cuts):
    found, _ = search(Trial(np.full(20, 200), np.arange(20) >= censored))
    assert list_cuts(found) == list_cuts(found, kind=CENSORED) == cuts


def test_all_rows_minus_the_groups_leave_no_small_count():
    time = np.repeat([200, 500] * 3, [5, 5, 5, 5, 1, 9])
    found, _ = search(Trial(time, time > 0, np.arange(30) // 10))
    assert [list_cuts(found, curve) for curve in range(4)] == [[365], [365], [], []]


@pytest.mark.integration
@pytest.mark.parametrize("died", [False, True])
def test_verdicts_do_not_tell_whether_a_time_is_the_end_of_a_period(died):
    first, second = (search(Trial(np.r_[np.full(4, 360), day], np.full(5, died)))[0] for day in (364, 365))
    np.testing.assert_array_equal(first.verdicts, second.verdicts)


@pytest.mark.integration
@pytest.mark.parametrize(("others", "days"), [(0.0005, (0, 0.0005)), (1, (3, 5)), (1, (6, 12))])
def test_verdicts_do_not_locate_a_death_within_a_small_period(others, days):
    first, second = (search(Trial(np.r_[np.full(4, others), day], np.full(5, True)))[0] for day in days)
    np.testing.assert_array_equal(first.verdicts, second.verdicts)


def test_a_site_counts_only_after_all_verdicts_are_proven():
    time = np.repeat([200, 500], 10)
    trial = Trial(time, time > 0)
    found, arguments = search(trial)
    tests, counts, own_counts, *exact = trial.statistics
    site = trial.sites[0]
    assert counts.compute(site, arguments).summed["rows"].any()
    for number in range(found.rounds):
        forged = arguments["verdicts"].copy()
        forged[number, 0] *= -1
        for statistic in (tests, counts):
            with pytest.raises(Forbidden, match="without a proof"):
                statistic.compute(site, arguments | {"verdicts": forged})
    with pytest.raises(Forbidden, match="before all periods"):
        counts.compute(site, arguments | {"verdicts": 0 * forged})
    with pytest.raises(Forbidden, match="own counts"):
        own_counts.compute(site, {})
    assert [find_support(each.compute(site, {"step": np.ones(1)})).people for each in exact] == [(1,)] * 3

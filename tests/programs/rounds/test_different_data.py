"""How a server notices different data."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
import torch
from torch.nn import functional

from quorate.programs.rounds import different_data
from quorate.programs.rounds.different_data import SkewWatch
from quorate.programs.rounds.messages import Pace, Schedule
from tests.programs.rounds.parts import WHOLE, contribute, make_change, make_method, make_round, vary
from tests.tiny import randn

RARE = Pace(period=24, fragments=1)  # each round is a window


def make_watch(pace):
    watch = SkewWatch(pace)
    watch.add_measurement = Mock()
    return watch


def add_rounds(watch, pace, changes, updates, fidelity=1.0):
    """Add changes (rounds, workers, d), given the fields of each worker's updates."""
    like = make_change(make_method(changes.shape[2]), changes[0, 0])
    for rows in changes:
        contributions = {99: contribute(None)}
        for (worker, fields), row in zip(updates.items(), rows, strict=True):
            contributions[worker] = contribute(like._replace(messages=[(row,)]), **fields)
        watch.add(make_round(contributions), pace, fidelity)


def test_a_measurement_correlates_the_workers_differences_in_two_windows(monkeypatch):
    find_skew = Mock(return_value=0.3)
    monkeypatch.setattr(different_data, "find_skew", find_skew)
    pace = Pace(period=3, fragments=2)  # a window has two cycles, in which the slowest worker makes 9 steps
    updates = {
        1: {"momentum": 0.5},
        2: {"momentum": 0.9, "speed": 0.75},
        3: {"momentum": 0.8},
        4: {"momentum": 0.5, "speed": 0.25},  # too slow to be compared
        5: {"has_ended": True},
    }
    changes = randn(16, 5, 512) + randn(5, 512, seed=1)
    watch = make_watch(pace)
    add_rounds(watch, pace, changes, updates, fidelity=0.25)

    sums = torch.stack([changes[:4, :3].sum(0), changes[12:, :3].sum(0)])
    sketches = sums[..., :509]
    sketches[..., :3] += sums[..., 509:]
    before, now = (each - each.mean(0) for each in functional.normalize(sketches, dim=2))
    correlation = float((before * now).sum() / before.norm() / now.norm())
    expected = (correlation * (1 + 3 / 2**2), float(now.var(0).sum()), 0.9, 3 * 9)
    assert find_skew.call_args.args == pytest.approx(expected, rel=1e-5)
    watch.add_measurement.assert_called_once_with(0.3, 3, 9 / 16)


def test_other_rounds_begin_new_windows_of_which_no_neighbours_are_compared():
    watch = make_watch(WHOLE)
    updates = {1: {"momentum": 0.0}, 2: {"momentum": 0.0}}
    for pace in (RARE, vary(RARE, number=1)):
        add_rounds(watch, pace, torch.eye(2).expand(2, 2, 2), updates)
    watch.add_measurement.assert_not_called()
    add_rounds(watch, vary(RARE, number=1, boost=2.0), torch.eye(2)[None], updates)
    watch.add_measurement.assert_called_once_with(pytest.approx(1), 2, 1.0)


def test_a_measurement_needs_two_workers_that_are_in_both_windows():
    watch = make_watch(RARE)
    add_rounds(watch, RARE, randn(2, 2, 3), {1: {}, 2: {}})
    add_rounds(watch, RARE, randn(1, 2, 3), {1: {}, 3: {}})
    watch.add(make_round(), RARE, 1.0)
    watch.add_measurement.assert_not_called()


def test_a_skew_needs_enough_measurements_and_then_lasts_down_to_chance():
    watch = SkewWatch(WHOLE)
    found = []
    for each in (0.4, 0.6, 0.5, -0.5, -0.1):
        watch.add_measurement(each, workers=3, independence=0.5)
        found.append(watch.skew)
    assert found == pytest.approx([0, 0, 0.5, 0.25, 0])  # 0.5^2 * 3 is the first above 0.8^2


def test_a_stored_skew_counts_as_24_measurements():
    watch = SkewWatch(vary(WHOLE, skew=0.48))
    assert watch.skew == 0.48
    watch.add_measurement(0.0, 2, 1.0)
    assert watch.skew == pytest.approx(0.46)


def note_origins(watch, step, origins):
    contributions = {worker: contribute(schedule=Schedule(origin=each)) for worker, each in origins.items()}
    watch.note_ages(make_round(contributions | {99: contribute()}, step))


@pytest.mark.parametrize(
    ("step", "origin", "last_heard", "skew"),
    [(400, 100, 400, 0.4), (400, 101, 272, 0), (400, 101, 271, 0.4), (9000, 7500, 9000, 0.4), (9000, 7501, 9000, 0)],
)
def test_a_small_skew_is_ignored_while_a_recent_worker_has_a_much_younger_optimizer(step, origin, last_heard, skew):
    watch = SkewWatch(WHOLE)  # which remembers 16 windows of 8 steps
    note_origins(watch, 1, {})
    note_origins(watch, last_heard, {2: origin})
    note_origins(watch, step, {1: 0})
    watch.add_measurement(0.4, 9, 1.0)
    assert watch.skew == skew


def test_large_negative_or_known_skews_count_despite_a_young_optimizer():
    watch = SkewWatch(WHOLE)
    note_origins(watch, 100, {1: 0, 2: 90})
    for each in (-0.02, 0.5, 0.42):
        watch.add_measurement(each, 99, 1.0)
    assert watch.skew == pytest.approx(0.3)


def test_a_fragment_without_entries_is_not_measured():
    watch = make_watch(RARE)
    empty = make_change(make_method(0), [])
    for _ in range(3):
        watch.add(make_round({1: contribute(empty), 2: contribute(empty)}), RARE, 1.0)
    watch.add_measurement.assert_not_called()

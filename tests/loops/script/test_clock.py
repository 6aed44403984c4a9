from __future__ import annotations

import io

import pytest
import torch

from quorate.loops.script.clock import Clock, Place, Share
from quorate.programs.rounds.messages import Cursor


def run_clock(*gains):
    clock = Clock()
    clock.is_used = True
    clock.is_running = True
    for gain in gains:
        clock.set_gain(0, gain)
        clock.count_step()
    return clock


def test_a_share_starts_at_its_cursor_and_its_turn_rotates_with_the_passes():
    share = Share(Cursor(2, passes=4, taken=9), count=3, rank=1, processes=5, clock=Clock())
    # The worker has every third item, and this process the second of each five of them. Each process has had one of 9.
    assert [share.find_start(passes) for passes in (3, 4, 5)] == [None, (0 + 3, 1), (1 + 3, 0)]
    share.cursor = Cursor(3)
    assert share.find_start(4) is None


def test_a_cursor_only_advances_within_its_share():
    share = Share(Cursor(1, 2, 5), count=3, rank=0, processes=1, clock=Clock())
    for cursor in (Cursor(1, 3, 2), Cursor(1, 2, 9), Cursor(2, 3, 7)):
        share.advance(cursor)
        assert share.cursor == Cursor(1, 3, 2)


def test_a_place_is_known_in_a_fixed_group_or_among_several_expected_workers():
    assert Place(0, 1, seed=9).is_known
    assert not Place(0, 1, seed=9, is_fixed=False).is_known
    assert [Place(number, 2, seed=9, is_fixed=False).is_known for number in range(3)] == [True, True, False]


def test_a_gain_is_rounded_to_sixteenths_and_is_at_least_one():
    assert [run_clock(gain).gain for gain in (0.5, 2.03, 2.04, 2.08)] == [1, 2, 2.0625, 2.0625]
    assert Clock().gain == 1


def test_steps_earn_their_gain_beyond_one_as_credit():
    clock = run_clock(2.5, 1.25, 4)
    assert (clock.time, clock.made, clock.credit, clock.count_skippable()) == (3, 3, 4.75, 4)
    clock.skip(2, most_credit=9)
    clock.set_gain(0, 3)
    assert clock.mean_gain == (2.5 + 1.25 + 4 + 3) / 4


@pytest.mark.parametrize(("steps", "most_credit", "credit"), [(2, 9, 2.5), (2, 1.5, 1.5), (6, 9, 0)])
def test_skipped_steps_spend_credit_and_the_excess_expires(steps, most_credit, credit):
    clock = run_clock(5.5)
    clock.skip(steps, most_credit)
    assert (clock.time, clock.made, clock.credit) == (1 + steps, 1, credit)


def test_a_worker_may_skip_up_to_the_time_of_the_others():
    clock = run_clock(3, 3)
    clock.skip(1, most_credit=9)
    clock.due = 10.75
    assert clock.count_skippable() == 7


@pytest.mark.parametrize("kind", [torch.optim.Adam, torch.optim.AdamW])
def test_a_loaded_clock_continues_and_leaves_the_optimizers_settings_clean(kind):
    idle, trained = torch.zeros(2, 1)
    optimizer = kind([{"params": [idle]}, {"params": [trained]}])
    optimizer.state.update({idle: {}, trained: {"step": torch.tensor(3.0)}})
    clock = run_clock(2.5, 1.25, 4)
    clock.skip(2, most_credit=9)
    clock.passes = 7
    clock.save(optimizer.param_groups[0])
    resumed = Clock()
    resumed.load(optimizer)
    assert (resumed.time, resumed.made, resumed.credit, resumed.passes) == (5, 0, 2.75, 7)
    assert resumed.mean_gain == (2.5 + 1.25 + 4 + 1) / 4
    assert optimizer.param_groups[0].keys() == optimizer.param_groups[1].keys()


def test_loading_a_new_optimizer_keeps_the_time_and_forgets_earlier_gains():
    clock = run_clock(5, 3)
    clock.load(torch.optim.Adam([torch.zeros(1)]))
    assert (clock.time, clock.mean_gain) == (2, 3)


def test_an_unused_clock_saves_nothing():
    group = {}
    Clock().save(group)
    assert group == {}


def test_the_clock_is_saved_between_passes_too():
    clock = run_clock(2)
    clock.is_running = False
    clock.set_gain(0, 5)
    group = {}
    clock.save(group)
    assert group
    assert clock.gain == 1


def test_the_mean_gain_is_resumed_from_an_optimizer_that_counts_no_steps():
    optimizer = torch.optim.SGD([torch.zeros(1)])
    run_clock(2.5, 1.25, 4).save(optimizer.param_groups[0])
    resumed = Clock()
    resumed.load(optimizer)
    assert resumed.mean_gain == (2.5 + 1.25 + 4 + 1) / 4


def train_adam(steps, state=None):
    """Return an optimizer that has loaded a state from a file, and has then made some steps without Quorate."""
    weight = torch.zeros(1, requires_grad=True)
    optimizer = torch.optim.Adam([weight])
    if state is not None:
        file = io.BytesIO()
        torch.save(state, file)
        optimizer.load_state_dict(torch.load(io.BytesIO(file.getvalue())))
    weight.grad = torch.ones(1)
    for _ in range(steps):
        optimizer.step()
    return optimizer


def test_the_steps_of_a_checkpoint_without_a_clock_are_told_from_those_of_a_warm_up():
    warmed = train_adam(7)
    for optimizer, expected in ((warmed, 0), (train_adam(0, warmed.state_dict()), 7)):
        clock = Clock()
        clock.load(optimizer)
        assert clock.unclocked_steps == expected


def test_the_steps_that_one_machine_has_added_to_a_checkpoint_advance_its_clock():
    optimizer = train_adam(10)
    clock = Clock()
    clock.is_used = True
    clock.skip(30, 0)
    clock.save(optimizer.param_groups[0], optimizer)
    continued = train_adam(5, optimizer.state_dict())
    resumed = Clock()
    resumed.load(train_adam(0, continued.state_dict()))
    assert resumed.time == 35

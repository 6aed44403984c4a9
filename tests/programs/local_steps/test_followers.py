"""Leaders and followers of a process group, round by round."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch
from torch.testing import assert_close

from quorate.exchange.codecs.int2 import Int2
from quorate.exchange.exchange import Exchange
from quorate.programs.local_steps.followers import FollowerAverager, LeaderAverager
from quorate.programs.local_steps.remainders import view_unrounded
from quorate.programs.local_steps.roster import Roster
from quorate.programs.scaling.lateness import Effort, find_trust
from quorate.programs.scaling.rounds import Rounds
from tests.programs.local_steps.group import Network, make_layout, make_training, run
from tests.tiny import randn

WHOLE = Rounds(1, adaptive_rate=True)
HALVES = Rounds(2, lookahead=1.0)  # with a stretch of 1.5, since the gain stays 1
SLOW = Effort(0.5, lag=1.0)
LAYOUT = make_layout(10)


class Group:
    """Workers whose weights are all 1 at first."""

    def __init__(self, leaders, followers, rounds=WHOLE, spacing=1, layout=LAYOUT, exchange=None):
        roster = Roster(leaders, followers, spacing, None, 0.0)
        self.nodes = Network(len(leaders) + len(followers), roster).nodes
        self.rounds = rounds
        self.step = 0
        self.workers = []
        self.scripts = []
        for node in self.nodes:
            kind = LeaderAverager if node.rank in leaders else FollowerAverager
            training = make_training(layout)
            initial = torch.ones(layout.numel, dtype=layout.dtype)
            worker = kind(node, training, exchange or Exchange(), rounds, {"parameters": initial.clone()}, initial)
            steps = 1000 if rounds.lookahead else 0  # after which it has built up
            worker.set_conditions(worker.conditions._replace(efforts=roster.list_efforts(), steps=steps))
            self.workers.append(worker)
            self.scripts.append(training.script)
        self.leaders = [self.workers[each] for each in leaders]
        self.followers = [self.workers[each] for each in followers]

    def move(self, changes):
        for worker, change in zip(self.workers, changes, strict=True):
            worker.local += torch.as_tensor(change)

    def exchange(self, count=1):
        for _ in range(count):
            fragment = self.step % self.rounds.fragments
            for each in self.workers:
                each.send(fragment, self.step)
            for each in self.leaders + self.followers:
                run(each.receive(fragment, self.step, self.step + 1))
            self.step += 1

    def finish(self):
        for role in (self.leaders, self.followers):
            run(*(each.finish(self.step, ()) for each in role))

    def record_rounds(self, rank):
        """Return the list that gets the measurements in place of a worker's rule for the rate."""
        rounds = []
        self.workers[rank]._add_round = lambda fragment, measured, rate: rounds.append((*measured, rate))
        return rounds


@pytest.mark.parametrize(("spacing", "steps"), [(1, 7), (3, 10)])
def test_all_models_equal_those_of_a_plain_loop(spacing, steps):
    leaders = [1, 3]
    followers = [0, 2]
    group = Group(tuple(leaders), {0: SLOW, 2: Effort(0.25, lag=2.0)}, HALVES, spacing)
    trust = torch.tensor([find_trust(1.0, 1.0), find_trust(1.0, 2.0)])
    worth = 2 + 0.5 * trust[0] + 0.25 * trust[1]
    local = torch.ones(4, 2, 5)  # by rank and fragment
    average, trail = torch.ones(2, 2, 5)
    travelling, arrived = torch.zeros(2, 2, 5)
    answers = torch.zeros(2, 2, 5)
    for step, changes in enumerate(randn(steps, 4, 10)):
        group.move(changes)
        group.exchange()

        local += changes.view(4, 2, 5)
        half = step % 2
        average[half] += ((local[leaders, half] - average[half]).sum(0) + arrived[half]) / worth / 1.5
        local[leaders, half] = average[half]
        arrived[half] = 0
        arrived += travelling
        travelling.zero_()
        half = step // spacing % 2
        if step % spacing == 0:
            gap = average[half] - trail[half]
        if step % spacing == spacing - 1:
            trail[half] += gap
            local[followers, half] += gap - answers[:, half]
            answers[:, half] = local[followers, half] - trail[half]
            travelling[half] = trust @ answers[:, half]

    assert_close(torch.stack([each.local for each in group.workers]), local.flatten(1))
    assert_close([each.average for each in group.leaders], [average.flatten()] * 2)
    assert_close([each.shared_state() for each in group.workers], [{"average": trail.flatten(), "coming": {}}] * 4)


def test_the_leaders_share_the_followers_among_them():
    group = Group((1, 3), dict.fromkeys((0, 2, 4), SLOW))
    for each in group.leaders:
        each.send(0, 0)
    assert not any(each.is_behind() for each in group.workers)
    run(group.workers[1].receive(0, 0, 1))
    assert [each.is_behind() for each in group.followers] == [True, False, True]
    run(group.workers[3].receive(0, 0, 1))
    assert [len(each.list_queued(3)) for each in group.nodes] == [0, 0, 1, 0, 0]


def test_a_checkpoint_has_no_message_in_transit():
    (leader,) = Group((0,), {1: SLOW}).leaders
    leader.send(0, 0)
    assert leader.own_state()["sent"] == {}
    assert leader.shared_state()["coming"] == {}


@pytest.mark.parametrize("rate", [0.3, None])
def test_a_follower_gets_the_measurements_of_the_leaders(rate):
    group = Group((0, 1, 2), {3: SLOW}, layout=make_layout(3))
    recorded = [group.record_rounds(rank) for rank in (0, 3)]
    group.workers[0].rate = rate
    group.move([2.0, 2.0, -2.0, 9.0])
    group.exchange()
    assert recorded == [[pytest.approx((1 / 3, 3 * 2**2, 3, rate or 0.0))]] * 2


def test_a_follower_compares_its_rates_with_the_first_leaders_unless_it_sits_out():
    group = Group((0, 1), {2: SLOW})
    for rank, script in enumerate(group.scripts):
        script.rates.values = [rank + 0.1, rank + 0.2]
    group.exchange()
    group.scripts[2].laggards.sits_out = True
    group.exchange()
    assert group.scripts[2].rates.comparisons == [([[0.1, 0.2], [2.1, 2.2]], 1)]


def test_a_followers_request_for_a_check_reaches_all_workers_in_the_same_round():
    group = Group((0,), {1: SLOW, 2: SLOW})
    group.workers[1].wants_check = True
    group.exchange(2)  # the follower answers the first round, and the leader reads that after the second
    assert not any(each.is_check_due for each in group.workers)
    group.exchange()
    assert all(each.is_check_due for each in group.workers)
    assert not group.workers[0].has_waited


def test_a_leader_waits_only_for_a_change_that_is_over_four_lags_late():
    group = Group((0,), {1: Effort(0.5, lag=3.0)}, replace(WHOLE, interval=4), spacing=2)
    group.nodes[0].is_delayed = True
    group.exchange(5)  # two rounds for the fragment, and three for 12 steps
    assert not group.workers[0].has_waited
    group.exchange()
    assert len(group.nodes[0].list_queued(1)) == 2  # of three answers
    group.nodes[0].is_delayed = False
    group.exchange()
    assert group.workers[0].has_waited


def test_a_single_leader_measures_the_unsigned_agreement_with_its_only_follower():
    group = Group((1,), {0: SLOW}, layout=make_layout(2))
    recorded = [group.record_rounds(rank) for rank in (0, 1)]
    group.move([[-3.0, 4.0], 0.0])
    group.exchange()
    group.move([0.0, [2.0, 0.0]])
    group.exchange(3)
    # The cosine is -0.6. The rounds without a change keep the last agreement.
    expected = [(1, 0, 2, 1), (1, 4, 2, 1), (0.8, 0, 2, 1), (0.8, 0, 2, 1)]
    assert recorded == [[pytest.approx(each) for each in expected]] * 2


def test_a_single_leader_measures_the_agreement_between_two_followers():
    group = Group((0,), {1: SLOW, 2: SLOW}, layout=make_layout(2))
    recorded = group.record_rounds(0)
    for changes in ([[3.0, 4.0], [0.0, 1.0]], [[4.0, 3.0], 0.0], [0.0, 0.0], [0.0, 0.0]):
        group.move([[1.0, 0.0], *changes])
        group.exchange()
    assert [each[0] for each in recorded] == pytest.approx([1, 1, (1 + 0.8) / 2, (1 + 0.6) / 2])


def test_the_last_average_leaves_out_the_followers_changes_also_for_later_rounds():
    group = Group((0,), {1: SLOW}, Rounds(1, lookahead=1.5), spacing=2)
    group.move([0.0, 50.0])
    group.exchange(3)
    group.move([3.0, 20.0])
    group.finish()
    expected = [torch.full((10,), 1 + 3 / 2 / (1 + 0.5 * find_trust(1.0, 1.0)))] * 2
    assert_close([each.local for each in group.workers], expected)
    group.exchange(4)
    assert_close([each.local for each in group.workers], expected)


def test_a_handover_drops_the_answers_that_no_round_has_taken():
    group = Group((0,), {1: SLOW})
    for _ in range(2):
        group.move([0.0, 50.0])
        group.exchange()
    for each in group.workers:
        run(each.hand_over(2))
    group.exchange(3)
    assert [each.local.tolist() for each in group.workers] == [[1.0] * 10] * 2


def test_all_workers_end_with_the_same_bits_and_count_of_calls_despite_rounding():
    layout = make_layout(600, statistics=3, dtype=torch.bfloat16)
    group = Group((0, 1), {2: SLOW}, HALVES, layout=layout, exchange=Exchange(Int2()))
    group.move(randn(3, 603))
    group.exchange(3)
    group.finish()
    average = group.workers[0].average
    for each in group.workers:
        assert each.average.equal(average)
        assert each.local.equal(average.bfloat16())
        assert (each.local + each.own_state()["remainder"]).equal(average)
    assert [each.calls for each in group.nodes] == [2 * 3 + 2 * 2] * 3  # two for each round and each last fragment


def test_a_follower_does_not_send_its_rounding_error_as_progress():
    group = Group((0,), {1: SLOW}, layout=make_layout(2, dtype=torch.bfloat16))
    leader, follower = group.workers
    group.move([0.25, 0.0])
    group.exchange()
    average = leader.average.clone()
    group.exchange(2)
    assert leader.average.equal(average)
    assert view_unrounded(follower.local, follower.own_state()).read(slice(0, 2), torch.empty(2)).equal(average)


def test_each_round_carries_an_equal_piece_of_the_trail():
    group = Group((0,), {1: SLOW}, spacing=4)
    group.followers.clear()  # so that the messages stay queued
    group.exchange(4)
    assert len({len(each) for each in group.nodes[1].list_queued(0)}) == 1


def test_a_late_change_keeps_the_residuals_of_other_fragments():
    group = Group((0,), {1: SLOW}, HALVES)
    group.exchange(3)
    assert group.workers[0].own_state()["residuals"].keys() == {"0_5", "5_10"}


def test_no_answer_is_compared_with_a_change_of_the_last_average():
    group = Group((0,), {1: SLOW}, replace(WHOLE, fragments=4))
    recorded = group.record_rounds(0)
    group.exchange()
    group.move([1.0, 0.0])
    group.finish()
    group.move([0.0, randn(10)])
    group.exchange(3)  # of the other fragments, while the follower answers the first
    assert [each[0] for each in recorded] == [1] * 4

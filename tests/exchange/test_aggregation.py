"""How updates become one: pre-aggregation, what aggregators are given, forged updates, and scores."""

from __future__ import annotations

from functools import partial

import pytest
import torch

from quorate.attacks import Adversary
from quorate.attacks.sign_flip import SignFlip
from quorate.core.errors import RunError
from quorate.core.messages import Incompatible, Visibility
from quorate.core.prng import Rand, StepContext
from quorate.exchange.aggregation import PreAggregatedRule, combine
from quorate.exchange.aggregators import (
    aggregator_name,
    configured_f,
    given,
    max_byzantine,
    required_visibility,
    runtime_arguments,
    withstands,
)
from quorate.exchange.aggregators.mean import mean
from quorate.exchange.aggregators.monna import monna
from quorate.exchange.aggregators.trimmed_mean import trimmed_mean
from quorate.exchange.pre_aggregators.bucketing import bucketing
from quorate.exchange.pre_aggregators.nearest_neighbor_mixing import nearest_neighbor_mixing
from quorate.exchange.pre_aggregators.norm_clipping import norm_clipping
from tests.tiny import randn

AT = StepContext(2, 0, 5, Rand(1))


@given("last", "rand")
@withstands(lambda n: n // 3)
def curious(updates, weights=None, *, f=0, last=None, rand=None):
    """Return what it was given, as numbers."""
    return torch.stack([updates.new_tensor(0.0 if last is None else float(last.sum())), updates.new_tensor(rand.seed)])


def doubled(updates):
    """Return updates twice."""
    return torch.cat([updates, updates])


def test_runtime_arguments_are_filled_in_and_equal_on_all_workers():
    last = randn(4)
    first, second = combine(curious, list(randn(5, 4)), None, AT, range(5), last=last)
    assert float(first) == pytest.approx(float(last.sum()))
    again = combine(curious, list(randn(5, 4)), None, AT._replace(rank=3), range(5))
    assert float(again[0]) == 0
    assert float(again[1]) == float(second)
    other = combine(curious, list(randn(5, 4)), None, AT._replace(step=3), range(5))
    assert float(other[1]) != float(second)


def test_pre_aggregators_come_before_and_are_part_of_the_rule():
    rule = PreAggregatedRule((doubled, doubled), partial(curious, f=2))
    assert aggregator_name(rule) == "curious after doubled after doubled"
    assert (configured_f(rule), max_byzantine(rule, 9), required_visibility(rule)) == (2, 3, Visibility.INDIVIDUAL)
    assert runtime_arguments(rule) == {"last", "rand"}
    updates = randn(3, 4)
    assert torch.equal(PreAggregatedRule((doubled,), mean)(updates), mean(torch.cat([updates, updates])))


def test_weights_are_renormalized_over_the_remaining_workers():
    from quorate.attacks.crash import Crash

    updates = list(randn(4, 3))
    combined = combine(
        mean, updates, [0.1, 0.2, 0.3, 0.4], AT, range(4), adversary=Adversary(Crash(), Rand(1), trainers=4)
    )
    expected = mean(torch.stack(updates[:3]), torch.tensor([0.1, 0.2, 0.3], dtype=torch.float64))
    assert torch.equal(combined, expected)


def test_peers_forge_the_difference_from_the_receiver_s_parameters():
    own, near = torch.full((3,), 100.0), torch.full((3,), 101.0)
    adversary = Adversary(SignFlip(), Rand(1), 1, ranks=(2,))
    combined = combine(mean, [own, near, near], [1 / 3] * 3, AT, [0, 1, 2], last=own, peer=0, adversary=adversary)
    assert float((combined - own).abs().max()) < 1  # and not as if -101 had been sent


def test_scores_are_reported_for_workers_that_have_sent_an_update():
    received = []
    updates = [*randn(4, 50), 50 * randn(50, seed=9)]
    combine(partial(trimmed_mean, f=1), updates, None, AT, [3, 1, 4, 0, 7], on_scores=received.append)
    (found,) = received
    assert (found.at, found.ranks, found.peer_to_peer) == (AT, (3, 1, 4, 0, 7), False)
    assert found.scores[4] > 10 * max(found.scores[:4])


@pytest.mark.parametrize("before", [(), (partial(nearest_neighbor_mixing, f=2),)])
def test_in_gossip_an_aggregator_trusts_the_worker_s_own_update(before):
    rule = partial(monna, f=2)
    rule = PreAggregatedRule(before, rule) if before else rule
    updates = [torch.full((3,), float(place)) for place in (0, 1, 2, 10, 11)]
    ranks = [7, 5, 3, 2, 4]
    near = combine(rule, updates, None, AT, ranks, last=updates[0], peer=7)
    far = combine(rule, updates, None, AT, ranks, last=updates[4], peer=4)
    assert float(near[0]) == 1
    assert float(far[0]) == pytest.approx(49 / 9 if before else 23 / 3)


def test_an_aggregator_that_trusts_one_update_can_not_follow_bucketing():
    with pytest.raises(Incompatible) as error:
        PreAggregatedRule((partial(bucketing, size=2),), partial(monna, f=1))
    assert str(error.value) == (
        "monna trusts one worker's own update, which bucketing mixes with those of others"
        '\nhint: name = "multi_krum" in [aggregator], which trusts nobody, or leave out `bucketing`'
    )


def test_bucketing_lowers_the_tolerated_number_of_byzantine_workers():
    rule = PreAggregatedRule((partial(bucketing, size=2),), partial(trimmed_mean, f=1))
    assert [max_byzantine(rule, n) for n in (4, 5, 9, 10, 11)] == [0, 1, 2, 2, 2]
    assert max_byzantine(PreAggregatedRule((partial(norm_clipping, radius=1.0),), partial(trimmed_mean, f=1)), 9) == 4


@pytest.mark.parametrize("wrap", [lambda rule: rule, lambda rule: PreAggregatedRule((), rule)])
def test_the_trusted_worker_is_found_by_its_rank(wrap):
    rule = wrap(partial(monna, f=1, own=4))
    updates = [torch.tensor([each]) for each in (100.0, 1.0, 3.0)]
    assert combine(rule, updates, None, AT, [1, 2, 4]).tolist() == [2.0]
    assert combine(rule, updates, None, AT, [4, 5, 6]).tolist() == [51.5]
    with pytest.raises(RunError, match=r"has no update of worker 4, which `monna` trusts"):
        combine(rule, updates, None, AT, [1, 2, 3])

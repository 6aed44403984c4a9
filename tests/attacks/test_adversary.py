"""Which workers are Byzantine, in which steps, and the forged updates that replace their honest ones."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from quorate.attacks import Adversary, Attack
from quorate.attacks.crash import Crash
from quorate.attacks.sign_flip import SignFlip
from quorate.core.errors import RecipeError
from quorate.core.prng import Rand, StepContext
from quorate.exchange.aggregators.mean import mean
from quorate.exchange.aggregators.trimmed_mean import trimmed_mean
from tests.tiny import randn

RAND = Rand(3)


def at(step=0, rank=0, size=5):
    return StepContext(step, rank, size, RAND)


@dataclass(frozen=True)
class Numbered(Attack):
    """Sends the mean of the known updates, plus 100 times the worker's index among the Byzantine ones, from 1."""

    def forge(self, view):
        return view.known.mean(0) + 100 * (1 + view.index)


@pytest.mark.integration
@given(f=st.integers(0, 6), size=st.integers(7, 20), step=st.integers(0, 50), resample_each_step=st.booleans())
def test_f_byzantine_ranks_are_chosen_whether_or_not_trainers_is_given(f, size, step, resample_each_step):
    adversary = Adversary(SignFlip(), RAND, f, resample_each_step=resample_each_step, trainers=size)
    byzantine = adversary.byzantine(step, size)
    assert len(set(byzantine)) == f
    assert list(byzantine) == sorted(byzantine)
    assert set(byzantine) <= set(range(size))
    assert byzantine == Adversary(SignFlip(), RAND, f, resample_each_step=resample_each_step).byzantine(step, size)
    if not resample_each_step:
        assert byzantine == tuple(range(size - f, size))


def test_resampled_workers_change_with_the_step_and_there_are_none_before_the_start():
    adversary = Adversary(SignFlip(), RAND, 2, resample_each_step=True, start=3, trainers=8)
    assert [adversary.byzantine(step, 8) for step in range(3)] == [(), (), ()]
    assert len({adversary.byzantine(step, 8) for step in range(3, 40)}) > 5


def test_servers_are_never_byzantine():
    assert Adversary(SignFlip(), RAND, 2, trainers=4).byzantine(0, 6) == (2, 3)


@pytest.mark.parametrize(("f", "ranks", "message"), [(4, (), "4 of 4 workers can't"), (1, (7,), "no worker 7")])
def test_refuses_more_byzantine_workers_than_there_are(f, ranks, message):
    with pytest.raises(RecipeError, match=message):
        Adversary(SignFlip(), RAND, f, ranks, trainers=4)


def test_a_byzantine_worker_forges_its_update_before_sending_and_honest_ones_do_not():
    adversary, update = Adversary(SignFlip(), RAND, 2), randn(4)
    assert torch.equal(adversary.forge_update(update, at(rank=1), mean), update)
    forged = adversary.forge_update(update, at(rank=4), mean)
    assert torch.dot(forged, update) < 0


@pytest.mark.integration
def test_an_omniscient_adversary_knows_the_honest_updates_only():
    updates = list(randn(5, 3))
    forged, present = Adversary(Numbered(), RAND, 2).inject(updates, range(5), at(), mean)
    assert present == [0, 1, 2, 3, 4]
    assert all(torch.equal(a, b) for a, b in zip(forged[:3], updates[:3], strict=True))
    for index in (0, 1):
        torch.testing.assert_close(forged[3 + index], torch.stack(updates[:3]).mean(0) + 100 * (1 + index))


def test_a_missing_update_is_left_out_of_a_mean_and_counts_against_the_f_of_a_robust_rule():
    updates, adversary = list(randn(5, 3)), Adversary(Crash(), RAND, 1)
    forged, present = adversary.inject(updates, range(5), at(), mean)
    assert (len(forged), present) == (4, [0, 1, 2, 3])
    forged, present = adversary.inject(updates, range(5), at(), partial(trimmed_mean, f=1))
    assert present == [0, 1, 2, 3, 4]
    assert bool(forged[4].isnan().all())


def test_a_worker_that_aggregates_uses_its_own_true_update():
    updates = list(randn(3, 3))
    forged, _ = Adversary(SignFlip(), RAND, 1).inject(updates, [3, 4, 0], at(), mean, peer=4)
    assert torch.equal(forged[1], updates[1])

from __future__ import annotations

import pytest
import torch
from torch.nn import functional

from quorate.core.errors import DataError, RecipeError
from quorate.core.prng import Rand
from quorate.privacy.leakage.membership import attacks, concatenate_samples, likelihood_ratio
from quorate.privacy.leakage.shadow_models import ShadowLosses, shadow_losses
from quorate.tasks import Data
from quorate.tasks.data.samples import Samples
from tests.privacy.leakage.memorized_task import (
    KNOWLEDGE,
    MEMBERS,
    OTHERS,
    TRAINING,
    by_name,
    part,
    trained,
)


@pytest.mark.slow
def test_lira_finds_more_members_than_the_loss():
    parameters = trained(TRAINING.initial(), torch.arange(100))
    found = by_name(attacks(parameters, KNOWLEDGE, MEMBERS, OTHERS, Rand(1), shadows=32))
    assert found["LiRA", "AUC"].low > 0.6
    assert found["LiRA", "AUC"].value > found["loss threshold", "AUC"].value
    assert found["LiRA", "TPR at 1 % FPR"].value > found["loss threshold", "TPR at 1 % FPR"].value
    assert found["LiRA", "TPR at 0.1 % FPR"].chance == 0.001


@pytest.mark.integration
def test_an_untrained_model_reveals_nothing():
    found = attacks(TRAINING.initial(), KNOWLEDGE, MEMBERS, OTHERS, Rand(1), shadows=8)
    assert len(found) == 6
    assert all(each.low <= each.chance <= each.high for each in found)


@pytest.mark.integration
def test_equal_randomness_gives_equal_findings():
    runs = [attacks(TRAINING.initial(), KNOWLEDGE, MEMBERS, OTHERS, Rand(1), shadows=4) for _ in range(2)]
    assert runs[0] == runs[1]


def test_the_likelihood_ratio_equals_its_definition():
    """With so many models that the variance of all samples hardly counts."""
    generator = Rand(2).generator()
    logits = torch.randn(4000, 3, generator=generator, dtype=torch.float64)
    inside = torch.rand(4000, 3, generator=generator) < 0.5
    logits = torch.where(inside, 2 * logits + 1, logits)
    known, seen = functional.softplus(-logits), torch.tensor([0.0, 1.0, -2.0], dtype=torch.float64)
    members, others = torch.distributions.Normal(1.0, 2.0), torch.distributions.Normal(0.0, 1.0)
    found = likelihood_ratio(functional.softplus(-seen), ShadowLosses(known, inside))
    expected = members.log_prob(seen) - others.log_prob(seen)
    torch.testing.assert_close(found, expected, atol=0.2, rtol=0.1)


@pytest.mark.integration
def test_every_sample_is_in_half_of_the_shadow_models():
    assert shadow_losses(KNOWLEDGE, MEMBERS, Rand(0), 6).trained.sum(0).tolist() == [3] * 100
    odd = shadow_losses(KNOWLEDGE, part(MEMBERS, 0, 7), Rand(0), 6)
    assert odd.trained.sum(1).tolist() == [3] * 6


def test_input_that_does_not_fit_is_refused():
    start = TRAINING.initial()
    with pytest.raises(DataError, match=r"the model has 692 parameters, but the given vector has shape \(3,\)"):
        attacks(start[:3], KNOWLEDGE, MEMBERS, OTHERS, Rand(0))
    with pytest.raises(DataError, match="got 0 and 100"):
        attacks(start, KNOWLEDGE, part(MEMBERS, 0, 0), OTHERS, Rand(0))
    with pytest.raises(DataError, match="same shape"):
        attacks(start, KNOWLEDGE, MEMBERS, Data(OTHERS.x[:, :5], OTHERS.y), Rand(0))
    with pytest.raises(RecipeError, match="even and at least 4; got 3"):
        attacks(start, KNOWLEDGE, MEMBERS, OTHERS, Rand(0), shadows=3)


def test_tensors_and_data_sets_are_concatenated_in_order():
    pairs = torch.utils.data.TensorDataset(MEMBERS.x[:2], MEMBERS.y[:2])
    last = Samples([(MEMBERS.x[2], MEMBERS.y[2])])
    for first in (part(MEMBERS, 0, 2), Samples(pairs), Samples(pairs, tuple, takes_lists=True)):
        joined = concatenate_samples(first, last)
        torch.testing.assert_close((joined.x, joined.y), (MEMBERS.x[:3], MEMBERS.y[:3]))


def test_concatenated_samples_of_different_lengths_are_still_padded():
    def pad(lengths):
        return torch.nn.utils.rnn.pad_sequence(list(map(torch.ones, lengths)), batch_first=True), torch.tensor(lengths)

    joined = concatenate_samples(Samples([2], pad), Samples([1], pad))
    assert joined.take(torch.arange(2), Rand(0))[0].tolist() == [[1, 1], [1, 0]]

import pytest
import torch
from torch import nn

from quorate.privacy.differential.example_level import PrivateGradient
from quorate.privacy.differential.randomness import keyed_stream
from quorate.tasks import Data, Task
from tests.conformance.training import losses
from tests.tiny import training

BALANCED = nn.CrossEntropyLoss(torch.tensor([1.0, 7.0]))
PATIENTS = Data(torch.zeros(8, 1), torch.tensor([1, 0, 0, 0, 0, 0, 0, 0]))


def private(made, clip_norm, samples=slice(None)):
    gradient = PrivateGradient(made.gradient, clip_norm, 0.0, len(made.train), keyed_stream(bytes(32)))
    return gradient.compute_for_examples(made.initial(), made.train.x[samples], made.train.y[samples])


def plain(made):
    return made.gradient(made.initial(), made.batch(0, 0, "full"))


def patients():
    return training(Task(lambda: nn.Linear(1, 2), BALANCED, PATIENTS, PATIENTS), 1)


def test_without_clipping_weights_that_balance_the_classes_give_the_plain_gradient():
    torch.testing.assert_close(private(patients(), 1e6), plain(patients()), rtol=1e-5, atol=1e-6)


def test_clipping_keeps_the_ratio_of_the_weights_and_the_sensitivity():
    norms = [8 * private(patients(), 0.01, slice(each, each + 1))[1].norm().item() for each in (0, 1)]
    assert norms == pytest.approx([0.01, 0.01 / 7], rel=1e-5)


@pytest.mark.parametrize("name", ["tokens", "padded", "in the model"])
def test_each_label_that_is_not_ignored_counts_the_same(name):
    made = training(losses.task(name), 1)
    (loss, gradient), expected = private(made, 1e6), plain(made)
    assert loss == pytest.approx(expected[0], rel=1e-6)
    torch.testing.assert_close(gradient, expected[1] * losses.LENGTHS.sum() / (losses.SAMPLES * losses.LENGTH))


@pytest.mark.integration
@pytest.mark.parametrize("name", ["weights, smoothing, ignored", "masked mean", "declared", "two heads", "branching"])
def test_one_example_changes_the_sum_by_at_most_the_clip_norm(name):
    made = training(losses.task(name), 1)
    each = torch.stack([private(made, 0.01, slice(n, n + 1))[1] for n in range(losses.SAMPLES)])
    torch.testing.assert_close(each.sum(0), private(made, 0.01)[1])
    assert 0 < each.norm(dim=1).max() * losses.SAMPLES <= 0.01 * (1 + 1e-9)
    assert not each[losses.LENGTHS == 0].any()

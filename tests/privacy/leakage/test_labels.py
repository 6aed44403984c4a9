from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.nn import functional

from quorate.privacy.leakage.labels import apportion, last_bias, recover_labels
from tests.privacy.leakage.known import classify, dense, images, seen


def recovered(task, y, **settings):
    model, observation, prior = seen(task, images(len(y), 7), y, **settings)
    name = last_bias(model, prior.x, prior.y)
    gradient = model.layout.views(observation.average_gradient(model))[name]
    return recover_labels([(model, 1.0)], gradient, len(y), prior.x, prior.y)


@pytest.mark.parametrize("label", range(4))
@pytest.mark.parametrize("l2", [0.0, 0.1])
def test_the_label_of_one_sample_is_exact(label, l2):
    assert recovered(classify(dense, l2=l2), torch.tensor([label])).tolist() == [label]


def test_labels_of_a_batch_are_counted():
    y = torch.tensor([0, 0, 0, 2, 2, 3, 3, 3])
    assert torch.equal(recovered(classify(dense), y), y)
    assert torch.equal(recovered(classify(dense), y, batch=4, epochs=2), y)


def test_only_a_last_bias_under_the_cross_entropy_shows_labels():
    def squares(output, y):
        return (output - functional.one_hot(y, 4)).square().mean()

    for task in (classify(dense, loss=squares), classify(lambda: [*dense()[:-1], nn.Linear(64, 4, bias=False)])):
        model, _, prior = seen(task, images(1), torch.tensor([1]))
        assert last_bias(model, prior.x, prior.y) is None


def test_apportioned_shares_add_up_to_the_count():
    assert apportion(torch.tensor([0.5, 0.3, 0.2]), 4).tolist() == [2, 1, 1]
    assert apportion(torch.zeros(3), 3).tolist() == [1, 1, 1]

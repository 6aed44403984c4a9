from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.nn import functional

from quorate.core.prng import Rand
from quorate.privacy.leakage import Knowledge, sample_losses
from quorate.tasks import Task, own_loss
from quorate.tasks.data.samples import Samples


class WithLoss(nn.Linear):
    def forward(self, x, labels):
        output = super().forward(x)
        return output, functional.mse_loss(output, labels)


@pytest.mark.parametrize(("kind", "loss"), [(nn.Linear, functional.mse_loss), (WithLoss, own_loss)])
def test_each_sample_of_a_data_set_has_its_loss_at_the_given_parameters(kind, loss, monkeypatch):
    monkeypatch.setattr(sample_losses, "MOST_SAMPLES", 2)
    data = Samples([(torch.tensor([x]), torch.tensor([y])) for x, y in [(1.0, 0.0), (2.0, 4.0), (3.0, 9.0)]])
    knowledge = Knowledge(Task(lambda: kind(1, 1), loss, data, data), None, 0.1)
    training = sample_losses.adversary_training(knowledge, data, Rand(0))
    found = sample_losses.per_sample_losses(training, torch.tensor([2.0, 1.0]), data)
    torch.testing.assert_close(found, torch.tensor([9, 1, 4]).double())  # (2x + 1 - y)^2

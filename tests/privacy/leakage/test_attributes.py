from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.nn import functional

from quorate.core.errors import DataError
from quorate.core.prng import Rand
from quorate.privacy.leakage import Knowledge
from quorate.privacy.leakage.attributes import attribute_inference
from quorate.privacy.leakage.sample_losses import adversary_training
from quorate.tasks import Data, Task
from quorate.tasks.data.samples import Samples
from quorate.training.ensemble import Sgd, train_ensemble
from tests.tiny import randn


@pytest.mark.slow
def test_a_model_that_learnt_by_heart_reveals_an_attribute_of_its_samples():
    generator = Rand(0).generator()
    x = torch.randint(0, 2, (400, 12), generator=generator).float()
    data = Data(x, torch.randint(0, 2, (400,), generator=generator))
    members, others = Data(data.x[:100], data.y[:100]), Data(data.x[100:], data.y[100:])
    model = lambda: nn.Sequential(nn.Linear(12, 64), nn.ReLU(), nn.Linear(64, 2))  # noqa: E731
    knowledge = Knowledge(Task(model, functional.cross_entropy, members, others), None, lr=0.5)
    training = adversary_training(knowledge, members, Rand(1))
    sgd = Sgd(0.5, 10, 60)
    (parameters,) = train_ensemble(training.gradient, training.initial()[None], torch.arange(100)[None], sgd, Rand(2))
    mine, theirs = attribute_inference(parameters, knowledge, members, others, [3], Rand(0), name="smoker")
    assert mine.target == "smoker of a training sample"
    assert mine.low > max(mine.chance, theirs.high)
    assert theirs.low <= theirs.chance <= theirs.high + 0.05
    with pytest.raises(DataError, match="no columns"):
        attribute_inference(parameters, knowledge, members, others, [12], Rand(0))
    constant = Data(torch.zeros_like(others.x), others.y)
    with pytest.raises(DataError, match="have 1"):
        attribute_inference(parameters, knowledge, members, constant, [0, 1], Rand(0))


def test_baseline_includes_what_other_columns_predict():
    x = (randn(600, 6) > 0).float()
    x[:, 3] = torch.where(randn(600, seed=1) > 1.3, 1 - x[:, 0], x[:, 0])  # mostly equal to column 0
    data = Data(x, (x[:, 1] > 0).long())
    members, others, public = (Data(data.x[a : a + 200], data.y[a : a + 200]) for a in (0, 200, 400))
    model = lambda: nn.Sequential(nn.Linear(6, 2))  # noqa: E731
    knowledge = Knowledge(Task(model, functional.cross_entropy, members, others), None, lr=0.5)
    parameters = adversary_training(knowledge, members, Rand(1)).initial()
    blind, *_ = attribute_inference(parameters, knowledge, members, others, [3], Rand(0))
    informed, *_ = attribute_inference(parameters, knowledge, members, others, [3], Rand(0), public=public)
    truth = float((members.x[:, 3] == members.x[:, 0]).double().mean())
    assert informed.chance == pytest.approx(truth)
    assert informed.chance > blind.chance
    assert informed.value == pytest.approx(truth, abs=0.03)


@pytest.mark.integration
def test_data_sets_give_the_findings_of_their_tensors():
    tables = [Data((randn(rows, 2, seed=rows) > 0).float(), torch.arange(rows) % 2) for rows in (5, 7, 9)]
    knowledge = Knowledge(Task(lambda: nn.Linear(2, 2), functional.cross_entropy, *tables[:2]), None, lr=0.5)

    def attack(members, others, public):
        return attribute_inference(randn(6), knowledge, members, others, [1], Rand(0), public=public)

    assert attack(*[Samples(list(zip(each.x, each.y, strict=True))) for each in tables]) == attack(*tables)

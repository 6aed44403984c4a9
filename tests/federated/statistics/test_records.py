"""The records of tasks that have none of their own; outputs are compared with plain PyTorch's."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional

from quorate.core.settings import StudySettings
from quorate.federated.statistics.records import find_schema
from quorate.statistics import Disclosure
from quorate.tasks import Data, Task
from tests.federated.homes import blobs, clients, training
from tests.tiny import randn


@pytest.mark.parametrize(
    ("loss", "outputs", "y", "classes"),
    [
        (functional.cross_entropy, 3, torch.arange(8) % 2, 3),
        (nn.BCEWithLogitsLoss(), 1, torch.ones(8, 1), 2),
        (functional.mse_loss, 1, torch.ones(8, 1), 0),
        (functional.mse_loss, 2, torch.ones(8, 2), None),
        (lambda output, y: output.mean(), 1, torch.ones(8, 1), None),
    ],
)
def test_the_loss_says_what_the_targets_are(loss, outputs, y, classes):
    data = Data(randn(8, 4, seed=0), y)
    schema = find_schema(training(2, Task(lambda: nn.Linear(4, outputs), loss, data, data)))
    assert (schema and len(schema.target.categories)) == classes


@pytest.mark.parametrize("held_out", [0.0, 0.2])
def test_each_test_row_belongs_to_one_site_and_is_predicted_by_the_model(held_out):
    made, task = training(), blobs()
    function, parameters = clients(made, held_out=held_out), made.initial()
    sites = [function.build_site(client, shard, {}) for client, shard in enumerate(made.shards)]
    data, tested = task.train if held_out else task.test, np.concatenate([site.test.position for site in sites])
    others = np.concatenate([site.train.position for site in sites]) if held_out else tested[:0]
    assert sorted([*tested, *others]) == list(range(60))
    for site in sites:
        expected = functional.linear(data.x[site.test.position], parameters[:12].view(3, 4), parameters[12:])
        np.testing.assert_allclose(site.predict(parameters.double().numpy(), site.test), expected, atol=1e-6)
        assert site.test.target.tolist() == data.y[site.test.position].tolist()
        assert site.predict(parameters.double().numpy(), site.test.select(tested[:0])).shape == (0, 3)


@pytest.mark.parametrize(("recipe", "rule"), [(3, 8), (8, 3)])
def test_the_stricter_min_cell_holds(recipe, rule):
    function = clients(training(), study=StudySettings(min_cell=recipe))
    site = replace(function, disclosure=lambda: Disclosure(rule, 20)).build_site(0, torch.arange(9), {})
    assert site.disclosure == Disclosure(8, 20, own_min_cell=rule)

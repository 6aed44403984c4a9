from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.nn import functional

from quorate.core.errors import RecipeError
from quorate.core.prng import Rand
from quorate.tasks import Data, Task
from quorate.tasks.partitions.iid import iid
from quorate.training.ensemble import Sgd, train_ensemble, train_one_by_one
from quorate.training.gradient import TaskError
from quorate.training.training import Training

MODELS = {
    "mlp": lambda: nn.Sequential(nn.Linear(5, 6), nn.Tanh(), nn.Linear(6, 3)),
    "by vmap": lambda: nn.Sequential(nn.Unflatten(1, (1, 5)), nn.Conv1d(1, 2, 2), nn.Flatten(), nn.Linear(8, 3)),
    "running statistics": lambda: nn.Sequential(nn.Linear(5, 4), nn.BatchNorm1d(4), nn.Linear(4, 3)),
    "dropout": lambda: nn.Sequential(nn.Linear(5, 4), nn.Dropout(0.3), nn.Linear(4, 3)),
}


def prepared(name, n):
    """Return the gradient of a task, and initial parameters and samples of n models."""
    generator = Rand(1).generator()
    data = Data(torch.randn(40, 5, generator=generator), torch.randint(3, (40,), generator=generator))
    training = Training(Task(MODELS[name], functional.cross_entropy, data, data, l2=0.01), iid, 1, Rand(0))
    starts = training.initial() + 0.1 * torch.randn(n, training.layout.numel, generator=generator).abs()
    return training.gradient, starts, torch.rand(n, 40, generator=generator).argsort(1)[:, :18]


@pytest.mark.slow
@pytest.mark.parametrize("name", MODELS)
def test_an_ensemble_equals_the_plain_loop(name):
    gradient, starts, samples = prepared(name, 5)
    before, sgd = starts.clone(), Sgd(0.2, batch=4, epochs=3)
    found = train_ensemble(gradient, starts, samples, sgd, Rand(2))
    torch.testing.assert_close(found, train_one_by_one(gradient, starts, samples, sgd, Rand(2)))
    assert torch.equal(starts, before)
    assert not torch.allclose(found, starts, atol=1e-3)


def test_models_that_do_not_fit_one_pass_have_the_same_result(monkeypatch):
    gradient, starts, samples = prepared("mlp", 5)
    found = train_ensemble(gradient, starts, samples, Sgd(0.2, epochs=2), Rand(2))
    monkeypatch.setattr("quorate.training.batched_gradients._CACHED", 1)
    torch.testing.assert_close(train_ensemble(gradient, starts, samples, Sgd(0.2, epochs=2), Rand(2)), found)


def test_divergence_is_an_error():
    gradient, starts, samples = prepared("mlp", 2)
    with pytest.raises(TaskError, match="lower the learning rate"):
        train_ensemble(gradient, starts, samples, Sgd(1e30, epochs=5), Rand(2))


@pytest.mark.parametrize(
    ("settings", "says"),
    [
        ({"lr": 0.0}, "`lr` must be a positive number"),
        ({"lr": 0.1, "batch": 0}, "`batch` is the number of samples"),
        ({"lr": 0.1, "epochs": 0}, "`epochs` is the number of passes"),
    ],
)
def test_settings_out_of_range_are_refused(settings, says):
    with pytest.raises(RecipeError, match=says):
        Sgd(**settings)

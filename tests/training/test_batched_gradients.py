from __future__ import annotations

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from quorate.core.prng import Rand
from quorate.tasks import Data, Task
from quorate.tasks.partitions.iid import iid
from quorate.training.batched_gradients import stacked_gradients
from quorate.training.training import Training
from tests.tiny import cnn

MODELS = {
    "linear": (lambda: nn.Linear(5, 3), (5,)),
    "mlp": (lambda: nn.Sequential(nn.Linear(5, 7, bias=False), nn.Tanh(), nn.Linear(7, 3), nn.ELU()), (5,)),
    "cnn": (cnn, (1, 6, 6)),
}


@pytest.mark.integration
@given(
    name=st.sampled_from(sorted(MODELS)),
    n=st.integers(1, 5),
    b=st.integers(1, 4),
    shared=st.booleans(),
    l2=st.sampled_from([0.0, 0.3]),
    seed=st.integers(0, 10**6),
)
@settings(deadline=None, max_examples=60)
def test_gradients_of_many_replicas_agree_with_autograd_one_by_one(name, n, b, shared, l2, seed):
    build, shape = MODELS[name]
    drawn = torch.Generator().manual_seed(seed)
    data = Data(torch.randn(20, *shape, dtype=torch.float64, generator=drawn), torch.arange(20) % 3)
    task = Task(lambda: build().double(), nn.functional.cross_entropy, data, data, l2=l2)
    made = Training(task, iid, 1, Rand(seed))
    indices, parameters = torch.randint(20, (n, b), generator=drawn), made.initial()
    if not shared:
        parameters = parameters + 0.1 * torch.randn(n, len(parameters), dtype=torch.float64, generator=drawn)
    losses, rows = stacked_gradients(made.gradient, parameters, indices)
    for replica, batch in enumerate(indices):
        made.layout.adopt(made.gradient.objective, parameters if shared else parameters[replica])
        loss = made.gradient.objective(data.x[batch], data.y[batch])
        own = torch.autograd.grad(loss, list(made.gradient.objective.parameters()))
        torch.testing.assert_close(losses[replica], loss.detach(), rtol=1e-12, atol=1e-12)
        torch.testing.assert_close(rows[replica], torch.cat([each.reshape(-1) for each in own]), rtol=1e-12, atol=1e-12)

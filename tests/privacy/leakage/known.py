"""Small tasks, and views of one client's update, for tests of attacks."""

from __future__ import annotations

import torch
from torch import nn
from torch.nn import functional

from quorate.core.layout import Layout
from quorate.core.prng import Rand
from quorate.privacy.leakage import Knowledge, View
from quorate.privacy.leakage.known_model import KnownModel
from quorate.privacy.leakage.observation import Observation
from quorate.privacy.leakage.prior import Prior
from quorate.tasks import Data, Task
from quorate.training.gradient import Objective

LR = 0.1


def images(n, seed=0):
    """Blurred noise (n, 1, 8, 8) in [0, 1]."""
    noise = torch.rand(n, 1, 8, 8, generator=Rand(seed).generator())
    return functional.avg_pool2d(noise, 3, stride=1, padding=1, count_include_pad=False)


def classify(layers, x=None, n=60, loss=functional.cross_entropy, l2=0.0):
    x = images(n) if x is None else x
    y = torch.arange(len(x)) % 4
    return Task(lambda: nn.Sequential(*layers()), loss, Data(x, y), Data(x, y), l2=l2)


def smooth():
    return [nn.Conv2d(1, 6, 3, padding=1), nn.Sigmoid(), nn.Flatten(), nn.Linear(384, 4)]


def dense():
    return [nn.Flatten(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 4)]


def convolutional():
    return [nn.Conv2d(1, 8, 3, padding=1), nn.ReLU(), nn.Flatten(), nn.Linear(512, 16), nn.ReLU(), nn.Linear(16, 4)]


def known(task, lr=LR, batch=None, epochs=1):
    """Return what everyone knows, and initial parameters (d,)."""
    with torch.random.fork_rng():
        torch.manual_seed(0)
        objective = Objective(task.model(), task.loss, task.l2)
    layout = Layout.from_module(objective)
    return Knowledge(task, layout, lr, batch, epochs), layout.flatten(objective)


def local_update(knowledge, parameters, x, y):
    """Return the update of a client by plain steps, without the code of the attacks."""
    objective, now = knowledge.layout.module, parameters.clone()
    for _ in range(knowledge.epochs):
        for places in torch.arange(len(x)).split(knowledge.batch or len(x)):
            knowledge.layout.adopt(objective, now)
            slopes = torch.autograd.grad(objective(x[places], y[places]), list(objective.parameters()))
            now = now - knowledge.lr * torch.cat([each.reshape(-1) for each in slopes])
    return parameters - now


def seen(task, x, y, dtype=None, **settings):
    """Return model, observation and prior for an attack on one client with these samples."""
    knowledge, parameters = known(task, **settings)
    update = local_update(knowledge, parameters, x, y)
    view = View("server", 0, parameters, {"client 3": update})
    return (
        KnownModel(knowledge, parameters, dtype),
        Observation.from_view(view, knowledge, "client 3", len(x)),
        Prior.from_samples(task.test.x, task.test.y),
    )

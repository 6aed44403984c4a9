"""A task with noisy labels that a model memorizes, as the target of membership inference."""

from __future__ import annotations

import torch
from torch import nn
from torch.nn import functional

from quorate.core.prng import Rand
from quorate.privacy.leakage import Knowledge
from quorate.privacy.leakage.sample_losses import adversary_training
from quorate.tasks import Data, Task
from quorate.training.ensemble import Sgd, train_ensemble


def noisy(n, seed=0):
    """Return samples whose labels are partly random, so that a model has to learn them by heart."""
    generator = Rand(seed).generator()
    x = torch.randn(n, 20, generator=generator)
    noise = torch.randn(n, generator=generator)
    return Data(x, (x[:, 0] + noise > 0).long())


def part(data, first, last):
    return Data(data.x[first:last], data.y[first:last])


DATA = noisy(200)
MEMBERS, OTHERS = part(DATA, 0, 100), part(DATA, 100, 200)
TASK = Task(lambda: nn.Sequential(nn.Linear(20, 30), nn.ReLU(), nn.Linear(30, 2)), functional.cross_entropy, DATA, DATA)
TRAINING = adversary_training(Knowledge(TASK, None, 0.3), MEMBERS, Rand(5))
KNOWLEDGE = Knowledge(TASK, TRAINING.layout, lr=0.3, batch=10, epochs=20)


def trained(start, samples, epochs=20):
    """Return the parameters after training on some members."""
    return train_ensemble(TRAINING.gradient, start[None], samples[None], Sgd(0.3, 10, epochs), Rand(6))[0]


def by_name(findings):
    return {(each.attack, each.measure): each for each in findings}

"""Small models, and the local work of a cohort that trains them."""

from __future__ import annotations

import torch
from torch import nn

from quorate.core.prng import Rand
from quorate.engines.local_training.trainer import CohortTrainer
from quorate.federated.local import LocalWork
from quorate.training.optimizer import Optimizer
from quorate.training.training import Training
from tests.tiny import classes, cnn, mlp
from tests.tiny import training as made_ready

SGD = Optimizer("sgd", {"lr": 0.2})


def wide():
    """Build (n, 6) -> (n, 3), with layers that few samples change little."""
    return nn.Sequential(nn.Linear(6, 90), nn.ReLU(), nn.Linear(90, 80, bias=False), nn.Tanh(), nn.Linear(80, 3))


def large():
    """Build (n, 520) -> (n, 3), with a first layer that is worth products of its own."""
    return nn.Sequential(nn.Linear(520, 130), nn.ReLU(), nn.Linear(130, 9), nn.GELU(), nn.Linear(9, 3))


MODELS = {
    "mlp": (mlp, (6,)),
    "linear": (lambda: nn.Linear(6, 3), (6,)),
    "wide": (wide, (6,)),
    "large": (large, (520,)),
}
OTHERS = {"cnn": (cnn, (1, 6, 6))}
"""Models that are trained one after another."""


def training(name: str, dtype: torch.dtype = torch.float64, n: int = 60, **more: object) -> Training:
    build, shape = (MODELS | OTHERS)[name]
    return made_ready(classes(lambda: build().to(dtype), n=n, shape=shape, dtype=dtype, **more))


def planned(made: Training, sizes: list[int], *, batch: object = 4, epochs: int = 1, **more: object) -> list[LocalWork]:
    """Give each client so many samples, some of which others have too."""
    works, start = [], made.initial()
    for client, size in enumerate(sizes):
        generator = Rand(client).generator()
        shard = torch.randperm(len(made.train), generator=generator)[:size]
        orders = tuple(shard[torch.randperm(size, generator=generator)] for _ in range(epochs))
        works.append(LocalWork(start, orders, batch, SGD, made.rand, (client,), **more))  # type: ignore[arg-type]
    return works


START = 120.0  # seconds


def started(made) -> CohortTrainer:
    """Return a trainer with a second process that is ready."""
    together = CohortTrainer(made.gradient, processes=2)
    together(planned(made, [8, 8]))
    assert together.wait(START), together.lost
    return together


def other_process(together: CohortTrainer) -> int:
    """Return the process ID of the second process."""
    assert together._pool is not None
    return together._pool.workers[0].pid

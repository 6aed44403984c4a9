"""Small models that can be cut, and what one worker makes of them."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from quorate.core.mesh import Mesh
from quorate.core.prng import Rand
from quorate.core.settings import TrainingSettings
from quorate.engines.simulator.simulator import Simulator
from quorate.exchange.exchange import Exchange
from quorate.programs.pipeline import pipeline
from quorate.programs.synchronous_sgd import synchronous_sgd
from quorate.tasks import Data, Task
from quorate.tasks.partitions.iid import iid
from quorate.tasks.units import Units
from quorate.training.optimizer import Optimizer
from quorate.training.splitting.divided_training import DividedTraining
from quorate.training.training import Training
from tests.tiny import FREE, randn

ADAM = Optimizer("adam", {"lr": 0.01})
STEPS = 3


class Block(nn.Module):
    """A layer of a transformer."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.norm, self.attention = nn.LayerNorm(width), nn.MultiheadAttention(width, 2, batch_first=True)
        self.feed_forward = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 12), nn.GELU(), nn.Linear(12, width))

    def forward(self, x: Tensor) -> Tensor:
        h = self.norm(x)
        x = x + self.attention(h, h, h, need_weights=False)[0]
        return x + self.feed_forward(x)


def _loss(output: Tensor, y: Tensor) -> Tensor:
    return functional.cross_entropy(output.flatten(0, 1), y.flatten())


def transformer(dropout: float = 0.0) -> Task:
    """Predict tokens, with one matrix for embedding and head."""
    x = torch.randint(7, (48, 6), generator=torch.Generator().manual_seed(0))
    builders = {
        "embedding": lambda: nn.Embedding(7, 8),
        "blocks.0": lambda: Block(8),
        "dropout": lambda: nn.Dropout(dropout),
        "blocks.1": lambda: Block(8),
        "blocks.2": lambda: Block(8),
        "head": lambda: nn.Linear(8, 7, bias=False),
    }
    data = Data(x[:, :-1], x[:, 1:])
    return Task(Units(builders, {"head.weight": "embedding.weight"}), _loss, data, data)


def deep(normalised: bool = False) -> Task:
    """Classify noise with eight layers, some of which work in place."""

    def model() -> nn.Module:
        layers = list[nn.Module]()
        for number in range(4):
            layers += [nn.Linear(8 if number else 6, 8), nn.ReLU(inplace=True)]
            layers += [nn.BatchNorm1d(8)] if normalised else []
        return nn.Sequential(nn.Sequential(*layers), nn.Linear(8, 3))

    data = Data(randn(48, 6), torch.arange(48) % 3)
    return Task(model, functional.cross_entropy, data, data)


def whole(task: Task, copies: int = 1, micro_batches: int = 4, optimizer: Optimizer = ADAM) -> dict[str, Tensor]:
    """Train by workers that hold the whole model and accumulate gradients; return the parameters by name."""
    accumulating = replace(task, training=TrainingSettings(accumulate=micro_batches))
    training = Training(accumulating, iid, copies, Rand(1))
    found = Simulator(copies, FREE).run(
        lambda node: synchronous_sgd(node, training, Exchange(), optimizer=optimizer, steps=STEPS, batch=8)
    )
    return training.layout.views(found[0])


def staged(task: Task, stages: int, copies: int = 1, **settings: Any) -> dict[str, Tensor]:
    """Train by a pipeline; return the parameters of all workers by name."""
    training = DividedTraining(task, iid, copies, Rand(1))
    given: dict[str, Any] = {"optimizer": ADAM, "steps": STEPS, "batch": 8, "mesh": Mesh(data=copies)} | settings
    found = Simulator(stages * copies, FREE).run(lambda node: pipeline(node, training, Exchange(), **given))
    return {name: view for part in found for name, view in part.layout.views(part.parameters).items()}


def same(one: dict[str, Tensor], other: dict[str, Tensor]) -> bool:
    """Return whether parameters have the same names and bits."""
    return one.keys() == other.keys() and all(torch.equal(one[name], other[name]) for name in one)

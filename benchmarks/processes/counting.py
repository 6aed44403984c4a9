"""A digits model that also counts, in parameters of its own, how often each sample was used in training."""

from __future__ import annotations

import os
import time
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional

from quorate.core.node import Node
from quorate.exchange.exchange import Exchange
from quorate.programs.synchronous_sgd import synchronous_sgd
from quorate.runs.run_folder import sha256
from quorate.tasks import Data, Task
from quorate.tasks.digits import digits
from quorate.training.optimizer import Optimizer
from quorate.training.training import Training


class Counting(nn.Module):
    """(b, 65), pixels and the sample's number -> (b, 11), class scores and 0, whose gradient is the count's.

    In a step of n samples, SGD lowers `used` of each by the learning rate / n.
    """

    def __init__(self, n: int) -> None:
        super().__init__()
        self.net = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))
        self.used = nn.Parameter(torch.zeros(n))

    def forward(self, x: Tensor) -> Tensor:
        counted = self.used[x[:, 64].long()]
        return torch.cat([self.net(x[:, :64]), (counted - counted.detach())[:, None]], 1)


def loss(output: Tensor, y: Tensor) -> Tensor:
    time.sleep(float(os.environ.get("SECONDS_PER_LOSS", 0)))
    return functional.cross_entropy(output[:, :10], y) + output[:, 10].mean()


def numbered() -> Task:
    plain = digits()
    n = len(plain.train.x)

    def with_numbers(data: Data) -> Data:
        x = data.x.flatten(1)
        numbers = torch.arange(len(x), dtype=x.dtype) % n
        return Data(torch.cat([x, numbers[:, None]], 1), data.y)

    return Task(lambda: Counting(n), loss, with_numbers(plain.train), with_numbers(plain.test))


async def told(
    node: Node, training: Training, exchange: Exchange, *, optimizer: Optimizer, steps: int, batch: int = 16
) -> Tensor:
    """Train as `synchronous_sgd` does; each worker writes down the hash of the parameters that it ends with."""
    parameters = await synchronous_sgd(node, training, exchange, optimizer=optimizer, steps=steps, batch=batch)
    if "HASHES" in os.environ:
        Path(os.environ["HASHES"], str(os.getpid())).write_text(sha256(parameters))
    return parameters

"""Parts that a user has written for Quorate 0.7: a task with 16-bit weights, and a proven loop with a frozen layer."""

import torch
from torch import nn

from quorate import proofs
from quorate.tasks import Data, Task

WIDTH = 8


def create_16_bit_model():
    return nn.Linear(WIDTH, 1, dtype=torch.bfloat16)


def compute_loss(output, y):
    return (output[:, 0].float() - y).square().mean()


def line() -> Task:
    """A linear regression with weights in bfloat16."""
    x = torch.randn(96, WIDTH, generator=torch.Generator().manual_seed(0))
    data = Data(x.bfloat16(), x[:, 0] - x[:, 1])
    return Task(create_16_bit_model, compute_loss, data, data, {})


def take_step(model, optimizer, x, y):
    optimizer.zero_grad()
    ((model(x) - y).square().sum() / 8).backward()
    optimizer.step()


def agreed(frozen=2.0):
    """Return a loop that rounds no number, so that every machine computes the same bits."""
    model = nn.Sequential(nn.Linear(4, 4, bias=False), nn.Linear(4, 1, bias=False))
    model[0].weight = nn.Parameter(frozen * torch.eye(4), requires_grad=False)
    nn.init.zeros_(model[1].weight)
    data = Data(torch.eye(4).repeat(2, 1), torch.arange(8.0)[:, None])
    optimizer = torch.optim.SGD(model[1].parameters(), 0.25)
    return proofs.Loop(model, optimizer, data, take_step, steps=4, batch=4, initialize="trainable")


def agreed_with_other_base():
    return agreed(frozen=4.0)

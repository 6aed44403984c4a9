"""An audited training, and the steps of cheats."""

from __future__ import annotations

import torch
from torch import nn

import quorate
from quorate import proofs

STEPS, PERIOD = 8, 2


def take_step(model, optimizer, x, y):
    optimizer.zero_grad()
    loss = nn.functional.cross_entropy(model(x), y)
    loss.backward()
    optimizer.step()
    model[0].weight.data.clamp_(-0.45, 0.45)
    return loss


def skip_work(model, optimizer, x, y):
    return take_step(model, optimizer, x[:2], y[:2])


def flip_labels(model, optimizer, x, y):
    return take_step(model, optimizer, x, 1 - y)


def forge_state(model, optimizer, x, y):
    loss = take_step(model, optimizer, x, y)
    state = optimizer.state[model[0].weight]
    if state["step"] == PERIOD:  # the change of this period is right
        state["exp_avg"] += 5
    return loss


def forge_statistics(model, optimizer, x, y):
    model[1].running_var += 1
    return take_step(model, optimizer, x, y)


def agreed(folder, step=take_step, dtype=torch.float32):
    x = torch.randn(64, 4, generator=torch.Generator().manual_seed(int(folder.name))).to(dtype)
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 8, bias=False), nn.BatchNorm1d(8), nn.Dropout(0.2), nn.Linear(8, 2)).to(dtype)
    optimizer = torch.optim.Adam(model.parameters(), 0.05)
    data = quorate.Data(x, (x[:, 0] > 0).long())
    return proofs.Loop(model, optimizer, data, step, steps=STEPS, batch=16, learning_rate=lambda at, _: 1 - at / 16)

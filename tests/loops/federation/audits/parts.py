"""An audited training whose steps can be computed by hand."""

from __future__ import annotations

from functools import partial

import torch
from torch import nn

import quorate
from quorate.core.keys import Signer, Unsealer
from quorate.loops.federation.audits.periods import Trainee
from quorate.loops.federation.member.model_parts import ModelParts
from quorate.loops.federation.setup import Settings
from quorate.proofs import Loop

KEY = Unsealer(bytes(range(32)))
SIGNER = Signer(bytes(32))
SETTINGS = Settings(
    program="local_sgd",
    period=2,
    overlap=0,
    workers=3,
    codec="identity",
    seed=5,
    audits=0.25,
    auditor={"name": "lab", "key": KEY.public.hex()},
)
MOMENTUM = partial(torch.optim.SGD, lr=1.0, momentum=0.5)


def descend(model, optimizer, x, y):
    """Step along the gradient (3, 4); the momentum is 1, 1.5, 1.75, ... times that."""
    for parameter, gradient in zip(model.parameters(), (3, 4), strict=True):
        parameter.grad = torch.full_like(parameter, gradient)
    optimizer.step()
    return x.tolist()


def make_loop(step=descend, optimizer=MOMENTUM, dtype=torch.float32, data=None, steps=8):
    model = nn.ParameterList([torch.tensor([10.0]), torch.tensor([20.0])]).to(dtype)
    model.register_buffer("running_mean", torch.tensor([100.0]))
    data = data or quorate.Data(torch.arange(16.0), torch.zeros(16))
    return Loop(model, optimizer(model.parameters()), data, step, steps=steps, batch=4)


def make_trainee(loop, settings=SETTINGS):
    return Trainee(loop, ModelParts(loop.model, [loop.optimizer], settings))


def to_lists(tensors):
    return {name: each.tolist() for name, each in tensors.items()}

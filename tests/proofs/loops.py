"""A small training loop that tests prove, check and forge."""

from __future__ import annotations

import torch
from torch import nn
from torch.nn.functional import cross_entropy

from quorate.core.errors import DataError
from quorate.core.keys import Signer
from quorate.core.prng import Rand
from quorate.proofs.loop import Loop, record
from quorate.tasks import Data

SIGNER = Signer(bytes(range(32)))
STEPS, BATCH, EVERY = 22, 8, 4
NONCE = "0123456789abcdef"


def data(seed=0, n=60) -> Data:
    generator = Rand(seed).generator()
    x = torch.randn(n, 6, generator=generator)
    return Data(x, (x[:, 0] > 0).long())


def model() -> nn.Module:
    return nn.Sequential(nn.Linear(6, 5), nn.Dropout(0.2), nn.ReLU(), nn.Linear(5, 2))


def sgd(parameters, lr=0.1, momentum=0.9):
    return torch.optim.SGD(parameters, lr=lr, momentum=momentum)


def step(module, optimizer, x, y):
    optimizer.zero_grad()
    cross_entropy(module(x), y).backward()
    optimizer.step()


def refused(call, *args) -> str | None:
    """Return the message of the DataError that a call raises; None if it raises none. Other errors are not caught."""
    try:
        call(*args)
    except DataError as error:
        return str(error)
    return None


def loop(make=sgd, samples=None, steps=STEPS, body=step, **more) -> Loop:
    """Return the training as the verifier has it."""
    module = model()
    return Loop(module, make(module.parameters()), samples or data(), body, steps=steps, batch=BATCH, **more)


def train(out, make=sgd, samples=None, steps=STEPS, until=None, body=step, **more):
    """Train as a worker does; stop after `until` steps, as a crash would."""
    module = model()
    optimizer = make(module.parameters())
    given = {"signer": SIGNER, "nonce": NONCE, "every": EVERY, "initialize": "trainable", **more}
    with record(module, optimizer, samples or data(), steps=steps, batch=BATCH, out=out, **given) as recording:
        for x, y in recording:
            body(module, optimizer, x, y)
            if until is not None and recording.step + 1 == until:
                raise KeyboardInterrupt
    return module

"""A plain PyTorch loop that records a proof of its training, and the command that verifies it.

python examples/proof.py                                                # the worker: writes the folder `proof`
quorate proof verify proof examples/proof.py:agreed --nonce c0ffee      # the verifier
"""

from pathlib import Path

import torch
from torch import nn

from quorate import proofs
from quorate.proofs import keys
from quorate.tasks.digits import digits

DATA = digits().train


def setup():  # model and optimizer
    model = nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))
    return model, torch.optim.SGD(model.parameters(), lr=0.2, momentum=0.9)


def step(model, optimizer, x, y):  # the body of the loop, which the verifier runs again
    optimizer.zero_grad()
    nn.functional.cross_entropy(model(x), y).backward()
    optimizer.step()


def agreed():  # the training that worker and verifier have agreed on
    return proofs.Loop(*setup(), DATA, step, steps=300, batch=32, initialize="trainable")


if __name__ == "__main__":
    key = keys.load(Path("worker.key")) if Path("worker.key").exists() else keys.create(Path("worker.key"))
    model, optimizer = setup()
    given = {"steps": 300, "batch": 32, "out": "proof", "signer": key, "nonce": "c0ffee"}  # `quorate proof nonce`
    with proofs.record(model, optimizer, DATA, initialize="trainable", **given) as recording:
        for x, y in recording:
            step(model, optimizer, x, y)

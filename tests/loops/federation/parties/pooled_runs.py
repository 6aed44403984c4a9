"""Parties on a virtual clock that train a tiny model, and call a test's own validation."""

from __future__ import annotations

from contextlib import nullcontext

import pytest
import torch
from torch import nn

import quorate
from quorate.core.errors import QuorateWarning
from tests.loops.federation.parties.scripts import INPUTS, make_rows
from tests.loops.roles import is_computed

MASKS = pytest.mark.parametrize("masks", [False, True], ids=["plain", "masked"])


def train(machine, federation, validate, epochs=2, program="auto", loop_over="epochs", **settings):
    """Train at a rate that makes the later epochs worse at times, and return the results of `validate`."""
    x, y = make_rows(machine.number, 16)
    batches = list(zip(x.split(8), y.split(8), strict=True))
    model = nn.Linear(INPUTS, 1, bias=False)
    nn.init.zeros_(model.weight)
    optimizer = torch.optim.Adam(model.parameters(), 0.3)
    settings = {"samples": len(x), "scheduler": [], "sampler": [], "scaler": []} | settings
    results = []

    def step(inputs, targets):
        if is_computed():
            machine.sleep(0.1)
        optimizer.zero_grad()
        (model(inputs) - targets).square().mean().backward()
        optimizer.step()

    with quorate.distributed(model, optimizer, program, federation=federation, **settings) as loop:
        if loop_over == "steps":
            for count in quorate.split_work(range(1, 10 * epochs + 1)):
                step(*batches[count % 2])
                if count % 10 == 0:
                    with loop.common():
                        results.append(validate(machine, model, count // 10 - 1))
            return results
        for epoch in range(epochs):
            for batch in quorate.split_work(batches) if loop_over == "epochs" else batches * 3:
                step(*batch)
            with loop.common() if loop_over == "batches, common" else nullcontext():
                results.append(validate(machine, model, epoch))
    return results


def start(world, validate, count=3, masks=False, **settings):
    settings |= {"validate": validate, "workers": count, "secure_aggregation": masks}
    machines = [world.start(train, party, latency=0.001 + 0.02 * party, **settings) for party in range(count)]
    return machines, lambda party, delay: world.start(train, party, at=world.now + delay, **settings)


def read_warnings(world):
    with pytest.warns(QuorateWarning) as caught:
        results = world.run()
    return results, "\n".join(str(each.message) for each in caught)

"""A user's script that runs under every release from 0.6 on. It forks its workers, which share the import of PyTorch.

Usage: python fleet_script.py SETTINGS_AS_JSON NUMBER...; worker N reads `wN.json`, and writes `wN.pt`.
"""

from __future__ import annotations

import json
import multiprocessing
import sys
from pathlib import Path

import torch
from torch import nn
from torch.nn.functional import cross_entropy

import quorate
from quorate import distributed

WORKERS = 3
DECAY_STEPS = 100
_CLASSES = 2 * WORKERS
_CENTRES = 0.7 * torch.randn(_CLASSES, 16, generator=torch.Generator().manual_seed(0))


def create(kind="adam"):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, _CLASSES))
    if kind == "sgd":
        return model, torch.optim.SGD(model.parameters(), 0.05, momentum=0.9)
    return model, torch.optim.Adam(model.parameters(), 0.01)


def draw_batch(workers, size, generator):
    """Return as many samples of each worker; each has two classes that no other one has."""
    labels = torch.cat([2 * each + torch.randint(2, (size,), generator=generator) for each in workers])
    return _CENTRES[labels] + torch.randn(len(labels), 16, generator=generator), labels


def take_step(model, optimizer, batch, decayed=0):
    optimizer.param_groups[0]["lr"] = optimizer.defaults["lr"] * max(0.01, 1 - decayed / DECAY_STEPS)
    optimizer.zero_grad()
    loss = cross_entropy(model(batch[0]), batch[1])
    loss.backward()
    optimizer.step()
    return loss.item()


def is_corrected():
    """Return whether the server has noticed the different data, and has made its rounds frequent."""
    log = Path("server.log").read_text()
    if "data differ" not in log:
        return False
    lines = Path("run/metrics.jsonl").read_text().split("\n")[:-1]
    return json.loads(lines[-1])["period"] <= 2


def work(number, settings):
    model, optimizer = create(settings.pop("optimizer", "adam"))
    generator = torch.Generator().manual_seed(number)
    with distributed(model, optimizer, federation=f"w{number}.json", workers=WORKERS, **settings) as loop:
        # When the server notices depends on the machine's speed. So a run without `steps` lasts until it has.
        decay_start = None
        decayed = 0
        while not loop.is_over and decayed < DECAY_STEPS:
            quorate.log(loss=take_step(model, optimizer, draw_batch([number], 32, generator), decayed))
            if decay_start is not None:
                decayed = loop.steps - decay_start
            elif "steps" not in settings and is_corrected():
                decay_start = loop.steps
    torch.save(model.state_dict(), f"w{number}.pt")


def main(settings, *numbers):
    create()  # an optimizer imports much of PyTorch
    context = multiprocessing.get_context("fork")
    workers = [context.Process(target=work, args=(int(each), json.loads(settings))) for each in numbers]
    for each in workers:
        each.start()
    for each in workers:
        each.join()
    sys.exit(any(each.exitcode for each in workers))


if __name__ == "__main__":
    main(*sys.argv[1:])

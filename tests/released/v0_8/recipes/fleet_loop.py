"""A user's training loops for Quorate 0.7, as a worker of a federation. It prints its first and its last state.

    python fleet_loop.py KIND NUMBER SETTINGS MEETING_FOLDER [PAUSE_STEP]

`SETTINGS` are the arguments of `quorate.distributed` as JSON. The worker takes its first step when the folder has a
file `begin`. From `PAUSE_STEP` on, it waits to be killed. The kinds are:

    clock      all workers have the same loader, and `split_work`
    plain      each worker has its own batches
    skewed     each worker also has its own targets
    audited    an auditor replays the steps of `agreed`; worker 2 forges its targets
"""

import json
import socket
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import quorate
from quorate import proofs

AUDITED_STEPS = 24
BATCHES = 30  # of an epoch


def create_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 1))


def draw_samples(seed, count, noise=0.0):
    generator = torch.Generator().manual_seed(seed)
    x = torch.randn(count, 4, generator=generator)
    return x, x[:, :1] - x[:, 1:2] + noise * torch.randn(count, 1, generator=generator)


def take_step(model, optimizer, x, y):
    optimizer.zero_grad()
    loss = (model(x) - y).square().mean()
    loss.backward()
    optimizer.step()
    return loss


def forge_step(model, optimizer, x, y):
    return take_step(model, optimizer, x, -y)


def agreed(folder, step=take_step):
    """Return the training of the worker whose number is the folder's name."""
    model = create_model()
    data = quorate.Data(*draw_samples(int(folder.name), 64))
    return proofs.Loop(model, torch.optim.SGD(model.parameters(), 0.05), data, step, steps=AUDITED_STEPS, batch=16)


def train_with_clock(model, optimizer, scheduler, steps):
    loader = DataLoader(TensorDataset(*draw_samples(0, 4 * BATCHES, noise=2.0)), batch_size=4, shuffle=True)
    for _ in range(steps // BATCHES):
        for x, y in quorate.split_work(loader):
            yield take_step(model, optimizer, x, y)
            scheduler.step()


def train_on_own_data(loop, model, optimizer, number, offset):
    while not loop.is_over:
        x, y = draw_samples(1000 * number + loop.steps, 16)
        yield take_step(model, optimizer, x, y + offset)


@torch.no_grad()
def describe(model, step):
    x, y = draw_samples(9999, 256)
    tensors = {name: each.flatten().tolist() for name, each in model.state_dict().items()}
    return {"step": step, "loss": (model(x) - y).square().mean().item(), "model": tensors}


def work(kind, number, settings, meeting, pause_step):
    model = create_model()
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    if kind == "clock":
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, settings["steps"])
    if kind == "audited":
        training = settings["audited"] = agreed(Path(str(number)), forge_step if number == 2 else take_step)
        model = training.model
        optimizer = training.optimizer

    with quorate.distributed(model, optimizer, timeout=60, **settings) as loop:
        with loop.common():
            first = describe(model, loop.steps)
        (meeting / f"{number}.joined").touch()
        while not (meeting / "begin").exists():
            time.sleep(0.01)

        if kind == "clock":
            losses = train_with_clock(model, optimizer, scheduler, settings["steps"])
        elif kind == "audited":
            losses = loop.train()
        else:
            losses = train_on_own_data(loop, model, optimizer, number, 6 * number - 3 if kind == "skewed" else 0)
        for loss in losses:
            quorate.log(loss=loss)
            time.sleep(0.01)  # so that rounds are short compared with the run
            if pause_step is not None and loop.steps >= pause_step:
                (meeting / f"{number}.paused").touch()
                time.sleep(250)
    print("result:", json.dumps({"first": first, "last": describe(model, loop.steps)}))


if __name__ == "__main__":
    socket.gethostname = lambda: "rented"  # members are named for their machines
    torch.set_num_threads(1)
    pause_step = int(sys.argv[5]) if len(sys.argv) > 5 else None
    work(sys.argv[1], int(sys.argv[2]), json.loads(sys.argv[3]), Path(sys.argv[4]), pause_step)

"""A user's training loop for Quorate 0.6, as a worker of a fleet. It prints its first and its last state.

    python fleet_loop.py NUMBER SETTINGS MEETING_FOLDER [PAUSE_STEP]

`SETTINGS` are the arguments of `quorate.distributed` as JSON. The worker takes its first step when the folder has a
file `begin`. From `PAUSE_STEP` on, it waits to be killed.
"""

import json
import socket
import sys
import time
from pathlib import Path

import torch
from torch import nn

import quorate

number = int(sys.argv[1])
settings = json.loads(sys.argv[2])
meeting = Path(sys.argv[3])
pause_step = int(sys.argv[4]) if len(sys.argv) > 4 else None

socket.gethostname = lambda: "rented"  # members are named for their machines
torch.set_num_threads(1)
torch.set_default_dtype(torch.float64)
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(4, 6, bias=False), nn.BatchNorm1d(6), nn.Tanh(), nn.Linear(6, 1))
optimizer = torch.optim.Adam(model.parameters(), 0.005)


def compute_loss(seed, samples):
    x = torch.randn(samples, 4, generator=torch.Generator().manual_seed(seed))
    return (model(x) - x[:, :1] + x[:, 1:2]).square().mean()


@torch.no_grad()
def describe(step):
    model.eval()
    loss = compute_loss(9999, 256).item()
    model.train()
    tensors = {name: each.flatten().tolist() for name, each in model.state_dict().items()}
    return {"step": step, "loss": loss, "model": tensors}


with quorate.distributed(model, optimizer, federation="fleet.json", timeout=60, **settings) as loop:
    with loop.common():
        first = describe(loop.steps)
    (meeting / f"{number}.joined").touch()
    while not (meeting / "begin").exists():
        time.sleep(0.01)

    while loop.steps < settings["steps"]:
        if pause_step is not None and loop.steps >= pause_step:
            (meeting / f"{number}.paused").touch()
            time.sleep(250)
        optimizer.zero_grad()
        loss = compute_loss(1000 * number + loop.steps, 16)
        time.sleep(0.01)  # so that rounds are short compared with the run
        loss.backward()
        optimizer.step()
        quorate.log(loss=loss)
print("result:", json.dumps({"first": first, "last": describe(loop.steps)}))

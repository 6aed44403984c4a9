"""A user's training loop for Quorate 0.5, as a worker of a federation. It prints its first step and its last model.

    python federated_loop.py INVITATION NUMBER SETTINGS MEETING_FOLDER [PAUSE_STEP]

`SETTINGS` are the arguments of `quorate.distributed` as JSON. The worker takes its first step when the folder has a
file `begin`. At `PAUSE_STEP`, it waits to be killed.
"""

import json
import sys
import time
from pathlib import Path

import torch
from torch import nn

import quorate

invitation = sys.argv[1]
number = int(sys.argv[2])
settings = json.loads(sys.argv[3])
meeting = Path(sys.argv[4])
pause_step = int(sys.argv[5]) if len(sys.argv) > 5 else None

torch.set_num_threads(1)
torch.set_default_dtype(torch.float64)
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(4, 6, bias=False), nn.BatchNorm1d(6), nn.Tanh(), nn.Linear(6, 1))
optimizer = torch.optim.Adam(model.parameters(), 0.01)

with quorate.distributed(model, optimizer, "diloco", federation=invitation, timeout=60, **settings) as loop:
    first = loop.steps
    (meeting / f"{number}.joined").touch()
    while not (meeting / "begin").exists():
        time.sleep(0.01)

    while loop.steps < settings["steps"]:
        if loop.steps == pause_step:
            (meeting / f"{number}.paused").touch()
            time.sleep(250)
        x = torch.randn(16, 4, generator=torch.Generator().manual_seed(1000 * number + loop.steps))
        optimizer.zero_grad()
        loss = (model(x) - x[:, :1] * x[:, 1:2]).square().mean()
        loss.backward()
        optimizer.step()
print(
    json.dumps({"first": first, "model": {name: each.flatten().tolist() for name, each in model.state_dict().items()}})
)

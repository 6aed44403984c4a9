"""A user's training loop for Quorate 0.5, which continues from `loop/checkpoint.pt` if that exists.

Otherwise it writes this file after three of six steps. All numbers are small multiples of powers of two, so that
every machine computes the same bits.
"""

import json
import os
from pathlib import Path

import torch

import quorate

CHECKPOINT = Path("loop/checkpoint.pt")
SAVED_STEPS = 3

rank = int(os.environ["RANK"])
model = torch.nn.Linear(4, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=0.5, momentum=0.5)
target = torch.tensor([1.0, -2.0, 4.0, 8.0]).roll(rank)
first = 0
if CHECKPOINT.exists():
    saved = torch.load(CHECKPOINT, weights_only=True)
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    first = SAVED_STEPS

with quorate.distributed(model, optimizer, "streaming_sgd", codec="identity", fragments=2, overlap=2) as loop:
    for step in range(first, 6):
        optimizer.zero_grad()
        is_used = (torch.arange(4) + rank + step) % 3 > 0  # so that the workers' mean depends on when they merge
        loss = (is_used * (model.weight - target)).square().sum() / 2
        loss.backward()
        optimizer.step()
        if step + 1 == SAVED_STEPS:
            with loop.checkpoint():
                if rank == 0:
                    torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, CHECKPOINT)
print(json.dumps({"first": first, "weights": model.weight[0].tolist()}))

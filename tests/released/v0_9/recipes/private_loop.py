"""A party's script for Quorate 0.9, which prepares its columns and trains with differential privacy.

python private_loop.py NAME pause     waits to be killed in the third epoch
python private_loop.py NAME finish    writes its columns and its model to `NAME-columns.json` and `NAME.pt`
"""

import random
import signal
import sys
from pathlib import Path

import torch
from torch.utils.data import DataLoader, TensorDataset

import quorate

name, action = sys.argv[1:]
generator = random.Random(name)
ages = [generator.randint(20, 90) for _ in range(200)]
table = {"age": ages, "ward": generator.choices("ab", k=len(ages)), "ill": [int(age > 55) for age in ages]}

privacy = quorate.DifferentialPrivacy(epsilon=3, delta=1e-4, epochs=4)
parties = {"federation": f"{name}.json", "workers": 3, "privacy": privacy}
columns = quorate.prepare_columns(
    table, numeric={"age": (18, 100)}, categorical={"ward": ["a", "b"], "ill": [0, 1]}, target="ill", **parties
)
loader = DataLoader(TensorDataset(columns.transform(table), columns.encode_target(table)), batch_size=150)
torch.manual_seed(0)
model = torch.nn.Linear(3, 2)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
with quorate.distributed(model, optimizer, "auto", samples=len(ages), **parties):
    for epoch in range(4):
        for x, y in quorate.split_work(loader):
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(model(x), y).backward()
            optimizer.step()
            if action == "pause" and epoch == 2:
                Path(f"{name}.paused").touch()
                signal.pause()
columns.save(f"{name}-columns.json")
torch.save(model.state_dict(), f"{name}.pt")

"""Private prediction as a program of four processes: client, two servers, and the owner of a model.

    torchrun --nproc-per-node 4 examples/private_prediction.py

Rank 0 alone has the inputs and learns their classes; rank 3 alone has the trained model. Between organisations,
`quorate federation predict` does the same over encrypted connections, which torchrun's are not.
"""

import torch
from sklearn.datasets import load_digits
from torch import nn

from quorate import group
from quorate.programs.private_prediction.roles import CLIENT, OWNER, Offer, private_prediction

torch.set_num_threads(1)
pixels, labels = load_digits(return_X_y=True)
x, y = torch.tensor(pixels / 16, dtype=torch.float32), torch.tensor(labels)

with group() as node:
    given = None
    if node.rank == CLIENT:
        given = x[1500:]
    elif node.rank == OWNER:
        model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
        optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
        for _ in range(100):
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(x[:1500]), y[:1500]).backward()
            optimizer.step()
        given = Offer(model, (64,))
    outcome = node.run(private_prediction(node, given))
    if outcome.classes is not None:
        print(f"rank {node.rank}: accuracy {(outcome.classes == y[1500:]).double().mean():.4f}")

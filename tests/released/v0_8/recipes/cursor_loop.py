"""A user's training loop for Quorate 0.8 whose loader has a state, in a process group. Rank 0 prints states.

python cursor_loop.py save      trains from the start, and writes `loops/cursor.pt` in the middle of an epoch
python cursor_loop.py resume    continues from there
"""

import json
import sys
import warnings

import torch
import torch.distributed as dist

import quorate
from quorate.core.errors import QuorateWarning

STREAM = {"program": "streaming_sgd", "fragments": 2, "lookahead": 1, "adaptive_rate": True, "codec": "int4"}
FILE = "loops/cursor.pt"
WIDTH = 24
BATCHES = 40
SAVED_EPOCH = 2
SAVED_STEP = 5  # of that epoch
EPOCHS = 5


class Loader:
    """Yields the numbers of an epoch's batches, and can continue an epoch."""

    def __init__(self):
        self._start = 0
        self._position = 0

    def __len__(self):
        return BATCHES

    def __iter__(self):
        self._position = self._start
        self._start = 0
        while self._position < BATCHES:
            self._position += 1
            yield self._position - 1

    def state_dict(self):
        return {"position": self._position}

    def load_state_dict(self, state):
        self._start = state["position"]


torch.set_num_threads(1)
dist.init_process_group("gloo")
torch.manual_seed(0)
inputs = torch.randn(BATCHES, 4, WIDTH)
targets = inputs @ torch.linspace(-0.5, 0.5, WIDTH) + torch.randn(BATCHES, 4)
loader = Loader()
model = torch.nn.Linear(WIDTH, 1, bias=False)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS * BATCHES)
parts = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "loader": loader}


def compute_loss(batch):
    return (model(inputs[batch])[..., 0] - targets[batch]).square().mean()


def describe(loop):
    loss = compute_loss(slice(None)).item()
    return {"clock": loop.steps, "scheduled": scheduler.last_epoch, "loss": loss, "weights": model.weight[0].tolist()}


def write_checkpoint(loop, path):
    with loop.checkpoint():
        if dist.get_rank() == 0:
            torch.save({name: each.state_dict() for name, each in parts.items()}, path)
        return describe(loop)


is_resumed = sys.argv[1] == "resume"
if is_resumed:
    for name, state in torch.load(FILE, weights_only=True).items():
        parts[name].load_state_dict(state)
seen = []  # the batches of the saved epoch
with (
    warnings.catch_warnings(record=True, action="always") as caught,
    quorate.distributed(model, optimizer, **STREAM) as loop,
):
    if is_resumed:
        first = write_checkpoint(loop, "loops/cursor-resumed.pt")
    for epoch in range(SAVED_EPOCH if is_resumed else 0, EPOCHS):
        for batch in quorate.split_work(loader):
            optimizer.zero_grad()
            compute_loss(batch).backward()
            optimizer.step()
            scheduler.step()
            if epoch == SAVED_EPOCH:
                seen.append(batch)
                if len(seen) == SAVED_STEP and not is_resumed:
                    first = write_checkpoint(loop, FILE)
of_ranks = [None] * dist.get_world_size()
dist.all_gather_object(of_ranks, seen)
messages = [str(each.message) for each in caught if issubclass(each.category, QuorateWarning)]
if dist.get_rank() == 0:
    print("result:", json.dumps({"first": first, "last": describe(loop), "seen": of_ranks, "warnings": messages}))
dist.destroy_process_group()

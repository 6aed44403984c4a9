"""A user's training loop for Quorate 0.7 with `split_work`, in a process group. Rank 0 prints its states.

    python clock_loop.py save      trains from the start, and writes each form of checkpoint to `loops/clock/`
    python clock_loop.py resume    continues from each of these

The forms are `checkpoint`, one file that is saved in `loop.checkpoint()`, and `own`, a file for each process.
"""

import json
import sys
import warnings
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, TensorDataset

import quorate

STREAM = {"program": "streaming_sgd", "fragments": 2, "lookahead": 1, "adaptive_rate": True, "codec": "int4"}
FORMS = ("checkpoint", "own")
WIDTH = 24
SAVED_EPOCHS = 2
EPOCHS = 6

torch.set_num_threads(1)
dist.init_process_group("gloo")
rank = dist.get_rank()
generator = torch.Generator().manual_seed(0)
inputs = torch.randn(160, WIDTH, generator=generator)
targets = inputs @ torch.linspace(-0.5, 0.5, WIDTH) + torch.randn(160, generator=generator)
loader = DataLoader(TensorDataset(inputs, targets), batch_size=4, shuffle=True)


def create():
    torch.manual_seed(0)
    model = torch.nn.Linear(WIDTH, 1, bias=False)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    return model, optimizer, torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS * len(loader))


def compute_loss(model, x, y):
    return (model(x)[:, 0] - y).square().mean()


def train(model, optimizer, scheduler, epochs):
    for _ in range(epochs):
        for x, y in quorate.split_work(loader):
            optimizer.zero_grad()
            compute_loss(model, x, y).backward()
            optimizer.step()
            scheduler.step()


def describe(model, scheduler, loop):
    loss = compute_loss(model, inputs, targets).item()
    return {"steps": loop.steps, "scheduled": scheduler.last_epoch, "loss": loss, "weights": model.weight[0].tolist()}


def find_path(form):
    return Path("loops/clock", f"own-{rank}.pt" if form == "own" else "checkpoint.pt")


def save():
    model, optimizer, scheduler = create()

    def write(form):
        parts = {"model": model, "optimizer": optimizer, "scheduler": scheduler}
        torch.save({name: each.state_dict() for name, each in parts.items()}, find_path(form))

    with quorate.distributed(model, optimizer, **STREAM) as loop:
        train(model, optimizer, scheduler, SAVED_EPOCHS)
        write("own")
        with loop.checkpoint():
            if rank == 0:
                write("checkpoint")
        train(model, optimizer, scheduler, EPOCHS - SAVED_EPOCHS)
    return describe(model, scheduler, loop)


def resume(form):
    model, optimizer, scheduler = create()
    saved = torch.load(find_path(form), weights_only=True)
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    scheduler.load_state_dict(saved["scheduler"])
    with (
        warnings.catch_warnings(record=True, action="always") as caught,
        quorate.distributed(model, optimizer, **STREAM) as loop,
    ):
        first = describe(model, scheduler, loop)
        train(model, optimizer, scheduler, EPOCHS - SAVED_EPOCHS)
    messages = [str(each.message) for each in caught if issubclass(each.category, quorate.QuorateWarning)]
    return {"first": first, "last": describe(model, scheduler, loop), "warnings": messages}


result = save() if sys.argv[1] == "save" else {form: resume(form) for form in FORMS}
dist.destroy_process_group()
if rank == 0:
    print("result:", json.dumps(result))

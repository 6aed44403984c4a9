"""A user's training loops for Quorate 0.6, in a process group. Rank 0 prints their last weights.

    python own_loop.py save NAME      trains from the start, and writes each form of checkpoint to `loops/NAME/`
    python own_loop.py resume NAME    continues from each of these

The forms are those of the manual:

    checkpoint    one file with the state of all workers, saved in `loop.checkpoint()`
    own           a file for each process, with `optimizer.state_dict()`
    loop          a file for each process, with `loop.state_dict()`
    common        rank 0's file, saved in `loop.common()`, which does not resume exactly
"""

import json
import os
import sys
import time
import warnings
from pathlib import Path

import torch
import torch.distributed as dist

import quorate

STREAM = {"program": "streaming_sgd", "fragments": 3, "overlap": 2, "lookahead": 1, "adaptive_rate": True}
LOOPS = {
    "streaming_float32": (torch.float32, STREAM | {"codec": "int2", "scatter": True}),
    "streaming_bfloat16": (torch.bfloat16, STREAM | {"codec": "int2"}),
    "auto": (torch.float32, {"program": "auto"}),
}
FORMS = ("checkpoint", "own", "loop", "common")
WIDTH = 48
SAVED_STEPS = 17
STEPS = 30  # before the next choice of "auto", which would depend on measured times

action, name = sys.argv[1:]
dtype, settings = LOOPS[name]
torch.set_num_threads(1)
dist.init_process_group("gloo")
rank = dist.get_rank()


def slow_down_link():
    """Delay all-reduces by their size, so that "auto" chooses to stream."""
    os.environ["QUORATE_SHARED_MEMORY"] = "0"
    all_reduce = dist.ProcessGroup.allreduce

    def delayed(group, tensors, *args, **kwargs):
        time.sleep(sum(each.nbytes for each in tensors) / 500)
        return all_reduce(group, tensors, *args, **kwargs)

    dist.ProcessGroup.allreduce = delayed


def create():
    model = torch.nn.Linear(WIDTH, 1, bias=False, dtype=dtype)
    torch.nn.init.zeros_(model.weight)
    return model, torch.optim.AdamW(model.parameters(), lr=0.02)


def train(model, optimizer, steps):
    places = torch.arange(WIDTH)
    for step in steps:
        noise = (places + 3) * (2 * step + rank + 5) ** 3 % 101 - 50
        target = (places * 5 % 17 - 8) / 16 + noise / 32
        optimizer.zero_grad()
        loss = (model.weight - target).square().sum() / 2
        if action == "save":
            time.sleep(0.02)  # "auto" compares the time of a step with that of the link
        loss.backward()
        optimizer.step()


def find_path(form):
    return Path("loops", name, f"{form}-{rank}.pt" if form in ("own", "loop") else f"{form}.pt")


def save():
    model, optimizer = create()

    def write(form):
        torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, find_path(form))

    with quorate.distributed(model, optimizer, **settings) as loop:
        train(model, optimizer, range(SAVED_STEPS))
        write("own")
        torch.save({"model": model.state_dict(), "loop": loop.state_dict()}, find_path("loop"))
        if rank == 0:
            with loop.common():
                write("common")
        with loop.checkpoint():
            if rank == 0:
                write("checkpoint")
        train(model, optimizer, range(SAVED_STEPS, STEPS))
    return model.weight[0].tolist()


def resume(form):
    model, optimizer = create()
    saved = torch.load(find_path(form), weights_only=True)
    model.load_state_dict(saved["model"])
    if form != "loop":
        optimizer.load_state_dict(saved["optimizer"])
    with (
        warnings.catch_warnings(record=True, action="always") as caught,
        quorate.distributed(model, optimizer, **settings) as loop,
    ):
        if form == "loop":
            loop.load_state_dict(saved["loop"])
        train(model, optimizer, range(SAVED_STEPS, STEPS))
        steps = loop.steps
    messages = [str(each.message) for each in caught if issubclass(each.category, quorate.QuorateWarning)]
    return {"steps": steps, "warnings": messages, "weights": model.weight[0].tolist()}


if action == "save":
    if name == "auto":
        slow_down_link()
    result = save()
else:
    result = {form: resume(form) for form in FORMS}
dist.destroy_process_group()
if rank == 0:
    print("result:", json.dumps(result))

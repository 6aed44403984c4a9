"""A loop for Quorate 0.9 whose workers divide the micro-batches of each step. Rank 0 prints states.

python divided_loop.py save      trains from the start, and writes `divided-PROGRAM.pt` after two epochs
python divided_loop.py resume    continues from there
"""

import json
import sys

import torch
import torch.distributed as dist

import quorate

PROGRAMS = {
    "synchronous_sgd": {"divide": True},
    "streaming_sgd": {"divide": 2, "adaptive_rate": True, "fragments": 2, "codec": "int4"},
}
WIDTH = 24
MICRO_BATCHES = 4
STEPS = 20  # of an epoch
SAVED_EPOCH = 2
EPOCHS = 5

generator = torch.Generator().manual_seed(0)
inputs = torch.randn(STEPS * MICRO_BATCHES, 4, WIDTH, generator=generator)
targets = inputs @ torch.linspace(-0.5, 0.5, WIDTH) + torch.randn(inputs.shape[:2], generator=generator)


def create():
    torch.manual_seed(0)
    model = torch.nn.Linear(WIDTH, 1, bias=False)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
    return model, optimizer, torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS * STEPS)


def compute_loss(model, batch):
    return (model(inputs[batch])[..., 0] - targets[batch]).square().mean()


def train_epoch(model, optimizer, scheduler, split):
    for index in split(range(len(inputs))):
        (compute_loss(model, index) / MICRO_BATCHES).backward()
        if (index + 1) % MICRO_BATCHES == 0:
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()


def train(program, is_resumed):
    parts = model, optimizer, scheduler = create()
    path = f"divided-{program}.pt"
    if is_resumed:
        for part, state in zip(parts, torch.load(path, weights_only=True), strict=True):
            part.load_state_dict(state)

    def describe():
        loss = compute_loss(model, slice(None)).item()
        return {"clock": loop.steps, "scheduled": scheduler.last_epoch, "loss": loss, "weights": model.weight.tolist()}

    with quorate.distributed(model, optimizer, program, **PROGRAMS[program]) as loop:
        for epoch in range(SAVED_EPOCH if is_resumed else 0, EPOCHS):
            if epoch == SAVED_EPOCH:
                with loop.checkpoint():
                    first = describe()
                    if dist.get_rank() == 0 and not is_resumed:
                        torch.save([part.state_dict() for part in parts], path)
            train_epoch(*parts, quorate.split_work)
    return {"first": first, "last": describe()}


if __name__ == "__main__":
    dist.init_process_group("gloo")
    result = {program: train(program, sys.argv[1] == "resume") for program in PROGRAMS}
    if dist.get_rank() == 0:
        print("result:", json.dumps(result))
    dist.destroy_process_group()

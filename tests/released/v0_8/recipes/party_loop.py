"""A user's script for Quorate 0.8: three parties with their own classes train one model, and pool their validations.

    python party_loop.py SETTINGS NUMBER...

`SETTINGS` are the arguments of `quorate.distributed` as JSON. If they have `pause_in`, the parties pause after their
first step in that epoch, until a file `continue` exists. Party N reads `wN.json`. It writes its last model to `wN.pt`,
and what it has seen in each epoch to `wN-epochs.json`. The parties are forked, to share the import of PyTorch.
"""

import json
import multiprocessing
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

import quorate

EPOCHS = 6
BATCH = 16
TRAINING_ROWS = (128, 80, 48)
HELD_OUT_ROWS = (20, 45, 35)
CLASSES = 2 * len(TRAINING_ROWS)
CENTRES = 1.5 * torch.randn(CLASSES, 8, generator=torch.Generator().manual_seed(0))


def draw_rows(number, count, seed):
    generator = torch.Generator().manual_seed(seed + number)
    labels = 2 * number + torch.randint(2, (count,), generator=generator)
    return CENTRES[labels] + torch.randn(count, 8, generator=generator), labels


def read_training(number):
    return draw_rows(number, TRAINING_ROWS[number], seed=0)


def read_held_out(number):
    """Return rows of which each third has a wrong label, so that the best model is an early one, which is less sure."""
    x, labels = draw_rows(number, HELD_OUT_ROWS[number], seed=100)
    labels[::3] = (labels[::3] + 3) % CLASSES
    return x, labels


def create():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 12), nn.Tanh(), nn.Linear(12, CLASSES))
    return model, torch.optim.Adam(model.parameters(), 0.02)


def take_step(model, optimizer, x, labels):
    optimizer.zero_grad()
    cross_entropy(model(x), labels).backward()
    optimizer.step()


@torch.no_grad()
def validate(model, x, labels):
    logits = model(x)
    return {
        "loss": cross_entropy(logits, labels).item(),
        "accuracy": (logits.argmax(1) == labels).float().mean().item(),
    }


def list_weights(model):
    return {name: each.flatten().tolist() for name, each in model.state_dict().items()}


def pause(number):
    Path(f"w{number}.paused").touch()
    while not Path("continue").exists():
        time.sleep(0.02)


def work(number, settings):
    pause_in = settings.pop("pause_in", None)
    model, optimizer = create()
    training = TensorDataset(*read_training(number))
    loader = DataLoader(training, BATCH, shuffle=True)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS * len(loader))
    settings |= {"federation": f"w{number}.json", "workers": len(TRAINING_ROWS), "samples": len(training)}
    epochs = []
    with quorate.distributed(model, optimizer, "auto", **settings) as loop:
        for epoch in range(EPOCHS):
            steps = 0
            batches = 0
            for x, labels in quorate.split_work(loader):
                take_step(model, optimizer, x, labels)
                scheduler.step()
                steps += 1
                batches += quorate.iteration_weight()
                if epoch == pause_in and steps == 1:
                    pause(number)
            pooled = quorate.pool_metrics(validate(model, *read_held_out(number)), samples=HELD_OUT_ROWS[number])
            counts = {"steps": steps, "batches": batches, "clock": loop.steps}
            epochs.append(counts | {"pooled": pooled, "model": list_weights(model)})
    torch.save(model.state_dict(), f"w{number}.pt")
    Path(f"w{number}-epochs.json").write_text(json.dumps(epochs))


def main(settings, *numbers):
    torch.set_num_threads(1)
    create()  # an optimizer imports much of PyTorch
    context = multiprocessing.get_context("fork")
    parties = [context.Process(target=work, args=(int(each), json.loads(settings))) for each in numbers[1:]]
    for each in parties:
        each.start()
    work(int(numbers[0]), json.loads(settings))  # so that killing a single party leaves no process behind
    for each in parties:
        each.join()
    sys.exit(any(each.exitcode for each in parties))


if __name__ == "__main__":
    main(*sys.argv[1:])

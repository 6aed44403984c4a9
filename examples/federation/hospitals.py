"""Four hospitals train one model of heart disease, and no row leaves its hospital.

The data are the four files of the UCI Heart Disease data set (A. Janosi, W. Steinbrunn, M. Pfisterer and R. Detrano;
CC BY 4.0). Each hospital runs this script with its own file and its own invitation:

    python hospitals.py processed.cleveland.data --invitation cleveland.json

Without an invitation, the script trains on all files that it is given, which shows what pooling would give.
"""

from __future__ import annotations

import argparse
from contextlib import nullcontext
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

import quorate

EPOCHS = 12
# Usual values and spreads of the ten inputs. All hospitals must scale alike, so none may use its own statistics.
USUAL = torch.tensor([55, 0.5, 3, 130, 220, 0.5, 1, 140, 0.5, 1])
SPREAD = torch.tensor([10, 0.5, 1, 20, 100, 0.5, 1, 25, 0.5, 1])


def read_rows(files: list[Path]) -> tuple[TensorDataset, TensorDataset]:
    """Return the training rows, and each third one for validation; incomplete rows are left out."""
    parts = []
    for file in files:
        table = torch.tensor(np.genfromtxt(file, delimiter=",")[:, [*range(10), 13]]).float()
        table = table[table.isfinite().all(1)]
        is_held_out = torch.arange(len(table)) % 3 == 2
        parts.append((table[~is_held_out], table[is_held_out]))
    tables = [torch.cat(each) for each in zip(*parts, strict=True)]
    training, held_out = (TensorDataset((each[:, :10] - USUAL) / SPREAD, (each[:, 10:] > 0).float()) for each in tables)
    return training, held_out


@torch.no_grad()
def validate(model: nn.Module, x: Tensor, y: Tensor) -> dict[str, float]:
    """Return the mean loss and the accuracy."""
    model.eval()
    logits = model(x)
    model.train()
    loss = functional.binary_cross_entropy_with_logits(logits, y)
    return {"loss": loss.item(), "accuracy": ((logits > 0) == y).float().mean().item()}


def train(training: TensorDataset, held_out: TensorDataset, invitation: Path | None, seed: int) -> nn.Module:
    """Train with the other hospitals, or alone."""
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(10, 16), nn.ReLU(), nn.Linear(16, 1))
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    loader = DataLoader(training, 16, shuffle=True)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS * len(loader))
    context = nullcontext()
    if invitation is not None:
        context = quorate.distributed(model, optimizer, "auto", federation=invitation, workers=4, samples=len(training))
    with context:
        for _ in range(EPOCHS):
            for x, y in quorate.split_work(loader):
                optimizer.zero_grad()
                functional.binary_cross_entropy_with_logits(model(x), y).backward()
                optimizer.step()
                schedule.step()
            quorate.pool_metrics(validate(model, *held_out.tensors), samples=len(held_out))
    return model


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("files", nargs="+", type=Path)
    parser.add_argument("--invitation", type=Path)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    training, held_out = read_rows(options.files)
    models = {"alone": train(training, held_out, None, options.seed)}
    if options.invitation is not None:
        models["together"] = train(training, held_out, options.invitation, options.seed)
    for name, model in models.items():
        result = validate(model, *held_out.tensors)
        print(f"{name}: loss {result['loss']:.3f}, accuracy {result['accuracy']:.3f} on {len(held_out)} held-out rows")


if __name__ == "__main__":
    main()

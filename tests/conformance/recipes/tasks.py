"""Tiny tasks that recipes name by this module's path, one for each kind of model."""

from __future__ import annotations

import torch
from torch import nn
from torch.nn import functional

from quorate.tasks import Data, Task
from quorate.tasks.embeddings import SparseTask
from tests.tasks.vertical.parties import party_task
from tests.tiny import randn


def dense(*, normalises: bool = False) -> Task:
    """Tell which of three inputs is the largest, by a model with BatchNorm or with dropout."""

    def build_model() -> nn.Module:
        second: nn.Module = nn.Dropout(0.1)
        if normalises:
            second = nn.BatchNorm1d(12)
        return nn.Sequential(nn.Linear(6, 12), second, nn.Tanh(), nn.Linear(12, 12), nn.Tanh(), nn.Linear(12, 3))

    x = randn(184, 6)
    y = x[:, :3].argmax(1)
    return Task(build_model, functional.cross_entropy, Data(x[:160], y[:160]), Data(x[160:], y[160:]))


def columns() -> Task:
    """A task whose columns belong to four parties."""
    return party_task({"bank": 3, "shop": 2, "town": 4, "club": 2}, matched=True)


def embeddings() -> SparseTask:
    """A table with a row of logits for each id; each sample has two ids."""
    numbers = torch.arange(96)
    data = Data(torch.stack([numbers % 9, 9 + numbers % 11], dim=1), numbers % 3)
    return SparseTask(
        rows=20,
        width=3,
        initial=lambda ids, rand: torch.zeros(len(ids), 3),
        model=lambda rows, x: rows[x].sum(1),
        loss=functional.cross_entropy,
        train=data,
        test=data,
    )

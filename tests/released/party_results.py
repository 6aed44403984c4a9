"""Compares the files of a run of `v0_8/recipes/party_loop.py` with plain PyTorch on the parties' joined rows."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

from tests.released.v0_8.recipes import party_loop
from tests.released.v0_8.recipes.party_loop import BATCH, EPOCHS, TRAINING_ROWS

PARTIES = range(len(TRAINING_ROWS))
BATCHES = sum(TRAINING_ROWS) // BATCH
"""Those of an epoch over the rows of all parties."""


def join_rows(read):
    """Return the inputs and the labels of all parties, given a function that returns those of one."""
    return [torch.cat(each) for each in zip(*map(read, PARTIES), strict=True)]


def build_model(weights):
    """Return the model that has some flattened tensors."""
    model, _ = party_loop.create()
    model.load_state_dict(
        {name: torch.tensor(weights[name]).view_as(each) for name, each in model.state_dict().items()}
    )
    return model


def validate_jointly(weights):
    return party_loop.validate(build_model(weights), *join_rows(party_loop.read_held_out))


def read_epochs(folder: Path):
    """Return, for each epoch, what each party has seen."""
    return list(zip(*(json.loads((folder / f"w{each}-epochs.json").read_text()) for each in PARTIES), strict=True))


def require_pooled(epoch):
    """Require that all parties have validated one model, and have got its metrics on their joined rows."""
    first = epoch[0]
    for each in epoch:
        assert each["model"] == first["model"]
        assert each["pooled"] == first["pooled"]
    assert first["pooled"] == pytest.approx(validate_jointly(first["model"]), abs=1e-5)


def train_jointly():
    model, optimizer = party_loop.create()
    loader = DataLoader(TensorDataset(*join_rows(party_loop.read_training)), BATCH, shuffle=True)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS * BATCHES)
    for _ in range(EPOCHS):
        for x, labels in loader:
            party_loop.take_step(model, optimizer, x, labels)
            scheduler.step()
    return model


def require_as_good_as_pooling(model):
    """Test on new rows of all parties; a model of one party's classes has at most a third of them right."""
    rows = join_rows(lambda number: party_loop.draw_rows(number, 2000, seed=200))
    assert (
        party_loop.validate(model, *rows)["accuracy"] > party_loop.validate(train_jointly(), *rows)["accuracy"] - 0.03
    )

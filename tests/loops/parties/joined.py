"""Parties whose losses have different denominators, and the plain loop on their joined batches."""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import nn
from torch.nn import functional

import quorate

WORDS = 11
EXACT = 1e-5
"""The relative error of gradients that are not rounded."""
_CLASS_WEIGHTS = torch.tensor([0.55, 6.0])
_POSITIVE_SHARES = (0.02, 0.05, 0.8, 0.3)
_LONGEST_TEXTS = (4, 200, 30, 9)


class Case(NamedTuple):
    """A training; each party has ten times as many rows as its batch.

    Args:
        data: "classes" or "texts".
        batches: The rows of each party's batch.
    """

    data: str
    batches: tuple[int, ...] = (24, 16, 8)
    micro_batches: int = 1
    is_scaled: bool = False
    steps: int = 6
    rate: float = 0.2


CASES = {"class weights": Case("classes"), "padded texts": Case("texts")}


def make_model(case):
    generator = torch.Generator().manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 2))
    if case.data == "texts":
        model = nn.Sequential(nn.Embedding(WORDS, 8), nn.Tanh(), nn.Linear(8, WORDS))
    for each in model.parameters():
        nn.init.normal_(each, std=0.3, generator=generator)
    return model


def draw_batch(case, party, step):
    """Return a party's inputs and targets; at step 2, the first party's texts have only padding."""
    generator = torch.Generator().manual_seed(1000 * party + step)
    rows = case.batches[party]
    if case.data == "classes":
        targets = (torch.rand(rows, generator=generator) < _POSITIVE_SHARES[party]).long()
        return torch.randn(rows, 8, generator=generator) + targets[:, None], targets
    lengths = torch.randint(1, _LONGEST_TEXTS[party] + 1, (rows,), generator=generator)
    texts = torch.randint(WORDS, (rows, int(lengths.max())), generator=generator)
    is_padding = torch.arange(texts.shape[1]) >= lengths[:, None]
    return texts, ((texts + party) % WORDS).masked_fill(is_padding | ((party, step) == (0, 2)), -100)


def draw_joined_batch(case, step):
    inputs, targets = zip(*(draw_batch(case, party, step) for party in range(len(case.batches))), strict=True)
    if case.data == "texts":
        inputs = [functional.pad(each, (0, max(_LONGEST_TEXTS) - each.shape[1])) for each in inputs]
        targets = [functional.pad(each, (0, max(_LONGEST_TEXTS) - each.shape[1]), value=-100) for each in targets]
    return torch.cat(inputs), torch.cat(targets)


def compute_loss(case, model, inputs, targets):
    weights = _CLASS_WEIGHTS if case.data == "classes" else None
    return functional.cross_entropy(model(inputs).flatten(0, -2), targets.flatten(), weights)


def read_gradient(model):
    return torch.cat([each.grad.flatten() for each in model.parameters()])


def train_joined(case):
    """Return the gradients (steps, d) of a plain loop."""
    model = make_model(case)
    optimizer = torch.optim.SGD(model.parameters(), case.rate)
    gradients = []
    for step in range(case.steps):
        optimizer.zero_grad()
        compute_loss(case, model, *draw_joined_batch(case, step)).backward()
        gradients.append(read_gradient(model))
        optimizer.step()
    return torch.stack(gradients)


def train_party(case, party, program="auto", part=slice(None), before_step=None, **settings):
    """Return the gradients (steps, d) with which a party steps; `part` has the rows of this process."""
    model = make_model(case)
    optimizer = torch.optim.SGD(model.parameters(), case.rate)
    scaler = torch.amp.GradScaler("cpu", enabled=case.is_scaled)
    settings = {"codec": "identity", "samples": 10 * case.batches[party], **settings}
    gradients = []
    with quorate.distributed(model, optimizer, program, scaler=scaler, **settings):
        for step in range(case.steps):
            if before_step is not None:
                before_step(step)
            optimizer.zero_grad()
            inputs, targets = (each[part].chunk(case.micro_batches) for each in draw_batch(case, party, step))
            for batch in zip(inputs, targets, strict=True):
                scaler.scale(compute_loss(case, model, *batch) / case.micro_batches).backward()
            scaler.unscale_(optimizer)
            gradients.append(read_gradient(model))
            scaler.step(optimizer)
            scaler.update()
    return torch.stack(gradients)


def measure_error(gradients, expected):
    """Return the largest relative error of any step."""
    return float(((gradients - expected).norm(dim=1) / expected.norm(dim=1)).max())

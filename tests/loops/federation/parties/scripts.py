"""A regression whose parties have different inputs and different truths, so that only pooled gradients solve it."""

from __future__ import annotations

from types import SimpleNamespace

import torch
from torch import nn
from torch.optim.lr_scheduler import LambdaLR

import quorate
from tests.loops.roles import is_computed

INPUTS, BATCH = 12, 16
_TRUTH = torch.randn(INPUTS, 1, generator=torch.Generator().manual_seed(0))


def make_rows(party, rows, spread=1.0):
    draws = torch.Generator().manual_seed(100 + party)
    x = torch.randn(rows, INPUTS, generator=draws) + spread * torch.randn(INPUTS, generator=draws)
    truth = _TRUTH + spread * torch.randn(INPUTS, 1, generator=draws)
    return x, x @ truth + 0.5 * torch.randn(rows, 1, generator=draws)


def solve(sizes, spread=1.0, weighting="samples"):
    """Return a function that gives a model's pooled loss over that of least squares."""
    parts = [make_rows(party, rows, spread) for party, rows in enumerate(sizes)]
    weights = torch.cat([torch.full((rows, 1), 1.0 if weighting == "samples" else 1 / rows) for rows in sizes]).sqrt()
    x, y = (torch.cat(each) * weights for each in zip(*parts, strict=True))
    best = (x @ torch.linalg.lstsq(x, y).solution - y).square().sum()
    return lambda weight: float((x @ weight.T - y).square().sum() / best)


def train(machine, federation, rows, program="auto", epochs=6, spread=1.0, split=True, before_step=None, **settings):
    """Run the script of one machine, with a schedule for the length of its own loader.

    It has no masks, unless `secure_aggregation` is True, or None for Quorate's default.
    """
    if settings.setdefault("secure_aggregation", False) is None:
        del settings["secure_aggregation"]
    party = settings.pop("party", machine.number)
    after_epoch = settings.pop("after_epoch", lambda run: False)
    x, y = make_rows(party, rows, spread)
    batches = list(zip(x.split(BATCH), y.split(BATCH), strict=True))
    model = nn.Linear(INPUTS, 1, bias=False)
    nn.init.zeros_(model.weight)
    optimizer = torch.optim.Adam(model.parameters(), 0.1)
    total = epochs * len(batches)
    schedule = LambdaLR(optimizer, lambda step: max(0.0, 1 - step / total))
    run = SimpleNamespace(model=model, x=x, y=y, schedule=schedule, indices=[], results=[], made=0, total=total)
    objects = {"scheduler": schedule, "sampler": [], "scaler": []}
    with quorate.distributed(model, optimizer, program, federation=federation, samples=rows, **objects, **settings):
        for _ in range(epochs):
            for index, (inputs, targets) in quorate.split_work(enumerate(batches)) if split else enumerate(batches):
                if is_computed():
                    machine.sleep(0.1)
                    if before_step is not None:
                        before_step(run)
                optimizer.zero_grad()
                (model(inputs) - targets).square().mean().backward()
                nn.utils.clip_grad_norm_(model.parameters(), 5.0)
                optimizer.step()
                schedule.step()
                run.made += is_computed()
                run.index = index
            run.indices.append(run.index)
            if after_epoch(run):
                break
    run.weight = model.weight.detach().clone()
    return run

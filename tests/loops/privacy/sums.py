"""The clipped sum of a script's step without a federation, and the same by a plain loop over the people."""

from __future__ import annotations

from contextlib import ExitStack

import torch
from torch import nn
from torch.utils.data import DataLoader, default_collate

from quorate.loops.privacy.batches import Sampler
from quorate.loops.privacy.gradients.clipped_sum import ClippedSum


def take_sums(model, compute_loss, rows, collate=None, people=None, steps=1, max_norm=0.5, may_change=False, **loading):
    """Yield the sum of each step over all rows; `compute_loss` gets the model, the batch and the step."""
    trained = [each for each in model.parameters() if each.requires_grad]
    with ExitStack() as stack:
        clipped = ClippedSum(trained, max_norm, may_change, stack)
        sampler = Sampler(people or range(len(rows)), clipped)
        batches = sampler.draw(DataLoader(rows, len(rows), collate_fn=collate, **loading), 1.0)
        for step in range(steps):
            batch = next(batches)
            clipped.begin(batch)
            compute_loss(model, batch.shown, step).backward()
            yield clipped.take().float(), clipped.scale


def take_sum(*given, **named):
    """Return the last step's sum, times the factor that follows the noise."""
    *_, (total, scale) = take_sums(*given, **named)
    return total * scale


def clip_by_loop(model, compute_loss, rows, collate=None, people=None, step=0, max_norm=0.5, copies=1):
    trained = [each for each in model.parameters() if each.requires_grad]
    people = people or range(len(rows))
    total = 0
    for person in set(people):
        own = [row for row, owner in zip(rows, people, strict=True) if owner == person] * copies
        model.zero_grad()
        compute_loss(model, (collate or default_collate)(own), step).backward()
        for each in trained:
            each.grad = torch.zeros_like(each) if each.grad is None else each.grad.to_dense()
        nn.utils.clip_grad_norm_(trained, max_norm)
        total = total + torch.cat([each.grad.flatten() for each in trained])
    return total

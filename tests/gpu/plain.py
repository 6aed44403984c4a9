"""A small regression, and distributed algorithms for it in plain PyTorch, on the CPU of one process."""

from __future__ import annotations

from functools import cache

import torch
from torch import nn

STEPS = 7
PERIOD = 3
BATCH = 4
LR = 0.01
CLIP = 0.3
PROGRAMS = {
    "synchronous_sgd": {},
    "local_sgd": {"period": PERIOD},
    "diloco": {"period": PERIOD, "outer_optimizer": {"name": "momentum", "lr": 0.5, "momentum": 0.8}},
}
"""The programs that `train_plainly` has, with their settings for Quorate."""


def make_model(seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(6, 7), nn.Tanh(), nn.Linear(7, 1))


def make_optimizer(model, **settings):
    return torch.optim.AdamW(model.parameters(), LR, **settings)


def make_batch(step, ranks):
    """Return the samples (n, 7) of some ranks; the last column is the target."""
    generators = [torch.Generator().manual_seed(10 * step + rank) for rank in ranks]
    return torch.cat([torch.randn(BATCH, 7, generator=each) for each in generators])


def compute_loss(model, batch):
    return (model(batch[:, :6]) - batch[:, 6:]).square().mean()


def train(model, optimizer, steps, ranks):
    """Train on the samples of some ranks, with gradient accumulation and clipping."""
    like = next(model.parameters())
    for step in steps:
        optimizer.zero_grad()
        for half in make_batch(step, ranks).to(like.device, like.dtype).chunk(2):
            (compute_loss(model, half) / 2).backward()
        nn.utils.clip_grad_norm_(model.parameters(), CLIP)
        optimizer.step()


def flatten(model):
    return torch.cat([each.detach().float().cpu().flatten() for each in model.parameters()])


@cache
def train_plainly(program, size, ranks_per_site=1, make_model=make_model, make_optimizer=make_optimizer):
    """Return the final parameters of a program on `size` ranks."""
    if program == "synchronous_sgd":
        ranks_per_site = size
    sites = torch.arange(size).view(-1, ranks_per_site).tolist()
    models = [make_model() for _ in sites]
    optimizers = [make_optimizer(each) for each in models]
    anchor = flatten(models[0])
    outer = torch.optim.SGD([anchor], 1.0)
    if program == "diloco":
        outer = torch.optim.SGD([anchor], 0.5, 0.8, nesterov=True)
    for step in range(STEPS):
        for model, optimizer, ranks in zip(models, optimizers, sites, strict=True):
            train(model, optimizer, [step], ranks)
        mean = torch.stack([flatten(each) for each in models]).mean(0)
        if (step + 1) % PERIOD == 0:
            anchor.grad = anchor - mean
            outer.step()
            for model in models:
                nn.utils.vector_to_parameters(anchor.clone(), model.parameters())
    return mean


def assert_close(found, expected, what, tolerance=1e-5):
    torch.testing.assert_close(found, expected, rtol=0, atol=tolerance, msg=lambda text: f"{what}: {text}")

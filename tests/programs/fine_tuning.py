"""Fine-tuning in 16 bits, with steps that are shorter than the gap between two values of a weight."""

from __future__ import annotations

from contextlib import nullcontext

import torch
from torch import nn

import quorate

STEPS = 100


class RoundingAdam(torch.optim.Optimizer):
    """Adam without momentum, whose `rounding` is "nearest", "stochastic" or "kahan"."""

    def __init__(self, parameters, lr, rounding, generator):
        super().__init__(parameters, {"lr": lr})
        self.rounding = rounding
        self.generator = generator

    @torch.no_grad()
    def step(self):
        for weight in self.param_groups[0]["params"]:
            state = self.state[weight]
            gradient = weight.grad.float()
            state["square"] = state.get("square", gradient**2).lerp(gradient**2, 0.05)
            exact = weight.float() - self.param_groups[0]["lr"] * gradient / (state["square"].sqrt() + 1e-12)
            exact += state.get("lost", 0)
            if self.rounding == "stochastic":
                gap = torch.finfo(weight.dtype).eps * exact.abs().log2().floor().exp2()
                exact += gap * (torch.rand(exact.shape, generator=self.generator).to(gap.device) - 0.5)
            weight.copy_(exact)
            if self.rounding == "kahan":
                state["lost"] = exact - weight


def fine_tune(rank=0, rounding="stochastic", dtypes=(torch.bfloat16,), device="cpu", after_step=None, **settings):
    """Return the share of the initial squared error that is left; without settings, of a plain PyTorch loop."""
    generator = torch.Generator().manual_seed(0)
    eps = torch.finfo(dtypes[0]).eps
    parts = (0.02 * torch.randn(32, 32, generator=generator)).chunk(len(dtypes))
    model = nn.ParameterList(part.to(dtype) for part, dtype in zip(parts, dtypes, strict=True)).to(device)
    shift = eps / 40 * torch.randn(32, 32, generator=generator).to(device)
    target = torch.cat(list(model)).detach() + shift
    optimizer = RoundingAdam(model.parameters(), eps / 1500, rounding, generator.manual_seed(1 + rank))
    with quorate.distributed(model, optimizer, **settings) if settings else nullcontext() as loop:
        for step in range(STEPS):
            optimizer.zero_grad()
            inputs = torch.randn(16, 32, generator=generator).to(device)
            (1000 * (inputs @ (torch.cat(list(model)) - target).T).square().mean()).backward()
            optimizer.step()
            if after_step is not None:
                after_step(loop, step)
    return ((torch.cat(list(model)) - target).square().sum() / shift.square().sum()).item()

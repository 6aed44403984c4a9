"""A script whose learning rate is a tensor on an emulated GPU."""

from __future__ import annotations

import torch
from torch import nn

import quorate
from tests import emulated_gpu

STEPS = 24


class Descent(torch.optim.Optimizer):
    """SGD that leaves its rate on the GPU, as fused optimizers do."""

    @torch.no_grad()
    def step(self):
        (group,) = self.param_groups
        self.rate = 1 * group["lr"]
        for each in group["params"]:
            each.sub_(self.rate * each.grad)


def decay(step):
    return 1 - step / 64


def train(schedule, pause=lambda: None, first_rate=1.0, **settings):
    """Return the rate of each of the run's steps, and the waits of the host after the first steps."""
    model = nn.ParameterList([torch.zeros(8)]).cuda()
    model[0].grad = torch.ones_like(model[0])
    rate = torch.tensor(first_rate).cuda()
    optimizer = Descent(model.parameters(), {"lr": rate, "initial_lr": first_rate})
    schedulers = [torch.optim.lr_scheduler.LambdaLR(optimizer, decay)] if schedule == "scheduler" else []
    rates = {}
    waits = []
    with quorate.distributed(model, optimizer, "streaming_sgd", fragments=2, scheduler=schedulers, **settings) as loop:
        for made in range(STEPS):
            pause()
            step = loop._server.processes.step if "federation" in settings else made
            emulated_gpu.compute(0.03)  # so that the host is ahead
            with emulated_gpu.record_work() as work:
                optimizer.step()
            rates[step] = optimizer.rate.item()
            for each in schedulers:
                each.step()
            if schedule == "by hand":
                rate.fill_(first_rate * decay(made + 1))
            if made >= 4 and step < STEPS - 1:
                waits += work.waits
    return rates, waits

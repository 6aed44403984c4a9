"""Scripts for the workers of `virtual.World`, and the same trainings in plain PyTorch."""

from __future__ import annotations

import torch
from torch import nn
from torch.nn.utils import parameters_to_vector

import quorate
from tests.loops.federation.machines import create, make_batch, take_step


def train(machine, program="diloco", count=10, seconds=0.1, create=create, **settings):
    """Train the network of `machines.create`, and return its state."""
    model, optimizer = create()
    with quorate.distributed(model, optimizer, program, **settings):
        for step in range(count):
            machine.sleep(seconds)
            take_step(model, optimizer, make_batch(machine.number, step))
    return model.state_dict()


def create_plain():
    """Return a network without running statistics, and an optimizer with weight decay."""
    model, _ = create()
    del model[1]
    return model, torch.optim.AdamW(model.parameters(), 0.01, weight_decay=0.3)


class Counter(torch.optim.Optimizer):
    """Plain SGD, as an optimizer that "auto" does not know, and whose rate it therefore keeps."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 1.0})

    def step(self):
        for group in self.param_groups:
            for each in group["params"]:
                each.data.sub_(each.grad, alpha=group["lr"])


def count_up(machine, program, count, seconds=0.1, width=8, copies=4, samples=0, **settings):
    """Add 1 in each step to the entries of this worker's column; return the mean of each column, and the steps."""
    model = nn.Linear(width, copies, bias=False, dtype=torch.float64)
    nn.init.zeros_(model.weight)
    optimizer = Counter(model.parameters()) if program == "auto" else torch.optim.SGD(model.parameters(), 1.0)
    gradient = torch.zeros_like(model.weight)
    gradient[:, machine.number] = -1
    made = 0
    with quorate.distributed(model, optimizer, program, **settings) as loop:
        if samples:
            loop.set_batch_sizes([samples])
        while made < count and not loop.is_over:
            machine.sleep(seconds(made) if callable(seconds) else seconds)
            model.weight.grad = gradient
            optimizer.step()
            made += 1
    return model.weight.detach().mean(0), made


def train_by_hand(workers, steps, *, period, fragments, overlap, first=0, keep=None, stretch=1.0, outer=None):
    """Return the parameters of `create_plain` after local steps, written as the papers do.

    Args:
        first: The fragment of the first round.
        keep: The fraction of a blend; None: a worker keeps its progress.
        outer: The settings of the outer `torch.optim.SGD`; None: the mean change is added.
    """
    replicas = [create_plain() for _ in range(workers)]
    common = parameters_to_vector(replicas[0][0].parameters()).detach()
    local = common.repeat(workers, 1)
    for row, (model, optimizer) in zip(local, replicas, strict=True):
        nn.utils.vector_to_parameters(row, model.parameters())
        optimizer.param_groups[0]["lr"] *= stretch
    ends = [len(common) * number // fragments for number in range(fragments + 1)]
    places = [slice(ends[number], ends[number + 1]) for number in range(fragments)]
    parts = [common[place] for place in places]
    optimizers = [torch.optim.SGD([part], **outer or {"lr": 1 / stretch}) for part in parts]
    in_transit = []

    def merge(sent_at, number, sent, step, is_scheduled=True):
        parts[number].grad = (parts[number] - sent).mean(0)
        (optimizers[number] if is_scheduled else torch.optim.SGD([parts[number]], 1 / stretch)).step()
        own = local[:, places[number]]
        if keep is None or step == sent_at:
            own += parts[number] - sent
        else:
            own.copy_(keep * own + (1 - keep) * parts[number])

    for step in range(1, steps + 1):
        for worker, (model, optimizer) in enumerate(replicas):
            take_step(model, optimizer, make_batch(worker, step - 1))
        while in_transit and (step == steps or in_transit[0][0] + overlap <= step):
            merge(*in_transit.pop(0), step)
        scheduled = (first + step // period - 1) % fragments if step % period == 0 else None
        for number in range(fragments):
            if step == steps or (number == scheduled and not overlap):
                merge(step, number, local[:, places[number]].clone(), step, number == scheduled)
            elif number == scheduled:
                in_transit.append((step, number, local[:, places[number]].clone()))
    return common


def flatten(state):
    return torch.cat([each.flatten() for each in state.values()])


def move_at_two_rates(sleep, **settings):
    """Add 1 to a weight in each of 20 steps, and 0.0001 to its bias; return both."""
    model = nn.Linear(40, 1)
    groups = [{"params": [nn.init.zeros_(model.weight)]}, {"params": [nn.init.zeros_(model.bias)], "lr": 1e-4}]
    optimizer = torch.optim.SGD(groups, 1.0)
    with quorate.distributed(model, optimizer, "streaming_sgd", fragments=2, codec="int2", **settings):
        for _ in range(20):
            sleep(0.1)
            model.weight.grad = torch.full_like(model.weight, -1.0)
            model.bias.grad = torch.full_like(model.bias, -1.0)
            optimizer.step()
    return model.weight[0, -1].item(), model.bias.item()

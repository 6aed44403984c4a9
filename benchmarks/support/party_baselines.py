"""FedAvg and SCAFFOLD on the parties' workloads, in plain PyTorch and without time.

Each party runs the script's optimizer and schedule for all of the pooled script's steps. SCAFFOLD corrects each
gradient before the optimizer sees it, by the last round's mean gradients (Karimireddy et al., ICML 2020).
"""

from __future__ import annotations

import copy
from typing import Any

import torch
from torch import Tensor, nn

from benchmarks.support.party_workloads import PARTIES, count_steps, draw_batches


def _list_trained(work: Any) -> list[Tensor]:
    return [each for each in work.model.parameters() if each.requires_grad]


def _list_averaged(work: Any) -> list[Tensor]:
    return [*_list_trained(work), *(each for name, each in work.model.named_buffers() if "running_" in name)]


def train(kind: type, period: int, rate: float, corrects: bool, seed: int = 0, share: float = 1.0) -> float:
    """Return the metric after rounds of a period, with a factor of the learning rate; `corrects`: SCAFFOLD."""
    torch.manual_seed(seed)
    first = kind()
    first.optimizer.param_groups[0]["lr"] *= rate
    owners = first.owners()
    weights = (owners.bincount() / len(owners)).tolist()
    steps = count_steps(first, share)
    parties = [copy.copy(first) for _ in range(PARTIES)]
    for number, each in enumerate(parties):
        each.model, each.optimizer = copy.deepcopy((first.model, first.optimizer))
        each.schedule = each.make_schedule(each.optimizer, steps)
        each.batches = draw_batches((owners == number).nonzero()[:, 0], each.batch)
        each.corrections = [torch.zeros_like(one) for one in _list_trained(each)]
    for begun in range(0, steps, period):
        means = [_train_locally(each, min(period, steps - begun)) for each in parties]
        with torch.no_grad():
            for tensors in zip(*map(_list_averaged, parties), strict=True):
                mean = sum(weight * each for weight, each in zip(weights, tensors, strict=True))
                for each in tensors:
                    each.copy_(mean)
        for position, gradients in enumerate(zip(*means, strict=True) if corrects else ()):
            mean = sum(weight * each for weight, each in zip(weights, gradients, strict=True))
            for party, own in zip(parties, gradients, strict=True):
                party.corrections[position] = mean - own
    parties[0].model.eval()
    with torch.no_grad():
        return float(parties[0].metric())


def _train_locally(party: Any, steps: int) -> list[Tensor]:
    """Make some steps, and return their mean gradients without the correction."""
    parameters = _list_trained(party)
    means = [torch.zeros_like(each) for each in parameters]
    for _ in range(steps):
        party.optimizer.zero_grad()
        party.loss(next(party.batches)).backward()
        for parameter, mean, correction in zip(parameters, means, party.corrections, strict=True):
            mean.add_(parameter.grad, alpha=1 / steps)
            parameter.grad += correction
        if party.clip:
            nn.utils.clip_grad_norm_(parameters, party.clip)
        party.optimizer.step()
        party.schedule.step()
    return means

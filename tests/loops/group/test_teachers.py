"""A script's moving averages end equal on all ranks, and may be swapped in for a validation."""

from __future__ import annotations

import copy
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector

from quorate.core.errors import QuorateError
from quorate.loops.findings import Findings
from quorate.loops.group.training_loop import DistributedLoop
from quorate.programs.local_sgd import local_sgd
from quorate.training.sync_periods.every import every
from tests.loops.group.ranks import run_ranks

LOCAL = partial(local_sgd, period=partial(every, tau=8))


def prepare(node, offset=0.0):
    model = nn.Sequential(nn.Linear(5, 4), nn.Linear(4, 3))
    model[0].bias.detach().add_(offset)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    generator = torch.Generator().manual_seed(node.rank)

    def step():
        optimizer.zero_grad()
        (model(torch.randn(5, generator=generator)) - torch.randn(3, generator=generator)).square().sum().backward()
        optimizer.step()

    return model, step, DistributedLoop(model, optimizer, LOCAL, node)


def flatten(tensors):
    return parameters_to_vector(tensors).detach().clone()


def keep_module(model):
    teacher = copy.deepcopy(model).requires_grad_(False)
    return teacher, lambda: list(teacher.parameters())


def keep_nested_dictionary(model):
    shadow = {name: each.detach().clone() for name, each in model.named_parameters()}
    return SimpleNamespace(callbacks=[SimpleNamespace(shadow=shadow)]), lambda: list(shadow.values())


def keep_zeros(model):
    zeros = [torch.zeros_like(each) for each in model.parameters()]
    return zeros, lambda: zeros


def keep_vector(model):
    vector = flatten(model.parameters())
    sizes = [each.numel() for each in model.parameters()]
    return vector, lambda: vector.split(sizes)


@pytest.mark.parametrize("first_step", [0, 50])
@pytest.mark.parametrize("keep", [keep_module, keep_nested_dictionary, keep_zeros, keep_vector])
def test_a_moving_average_ends_as_the_mean_of_the_ranks(keep, first_step):
    def script(node):
        model, step, loop = prepare(node)
        average, list_tensors = keep(model)  # noqa: RUF059
        with loop:
            for number in range(first_step + 21):
                step()
                for slow, fast in zip(list_tensors(), model.parameters(), strict=True):
                    slow.data.lerp_(fast.data.view_as(slow), 0.1 * (number >= first_step))
            own = flatten(list_tensors())
        return own, flatten(list_tensors())

    (own, last), (other, others_last) = run_ranks(script)
    assert not torch.allclose(own, other, atol=1e-4)
    assert torch.equal(last, others_last)
    torch.testing.assert_close(last, (own + other) / 2)


def test_ranks_that_were_built_with_different_weights_end_with_the_average_of_rank_0():
    def script(node):
        model, step, loop = prepare(node, offset=0.01 * node.rank)
        teacher, list_tensors = keep_module(model)
        with loop:
            for _ in range(21):
                step()
                for slow, fast in zip(teacher.parameters(), model.parameters(), strict=True):
                    slow.lerp_(fast.detach(), 0.1)
            own = flatten(list_tensors())
        return own, flatten(list_tensors())

    (own, last), (_, others_last) = run_ranks(script)
    assert torch.equal(last, own)
    assert torch.equal(others_last, own)


def test_a_ranks_own_network_saved_copy_and_average_stay_as_they_are():
    def script(node):
        model, step, loop = prepare(node)
        personal = copy.deepcopy(model).requires_grad_(False)
        saved = [each.detach().clone() for each in model.parameters()]
        average = flatten(model.parameters()) if node.rank == 0 else torch.zeros(1)
        with loop:
            for _ in range(21):
                step()
                for each in personal.parameters():
                    each += 0.01 * (1 + node.rank) * torch.randn_like(each)
                saved = [each.detach().clone() for each in model.parameters()]
                if node.rank == 0:
                    average.lerp_(flatten(model.parameters()), 0.1)
            own = flatten([*personal.parameters(), *saved, average])
        return torch.equal(own, flatten([*personal.parameters(), *saved, average]))

    assert run_ranks(script) == [True, True]


def validate_after_steps(node, swaps, sets_mode_first):
    model, step, loop = prepare(node)
    with loop:
        for number in range(16):
            step()
            if number == 3:
                model.train(not sets_mode_first)
                own = copy.deepcopy(model.state_dict())
                for each in model.parameters() if swaps else ():
                    each.detach().mul_(0.9)
                model.eval()
                model(torch.ones(5))
                model.train()
                for name, each in model.named_parameters():
                    each.detach().copy_(own[name])
    return flatten(model.parameters())


@pytest.mark.parametrize("sets_mode_first", [False, True])
def test_swapped_weights_may_be_validated_but_the_ranks_own_may_not(monkeypatch, sets_mode_first):
    swapped, _ = run_ranks(partial(validate_after_steps, swaps=True, sets_mode_first=sets_mode_first))
    with pytest.raises(QuorateError, match="this worker's own model"):
        run_ranks(partial(validate_after_steps, swaps=False, sets_mode_first=sets_mode_first))
    monkeypatch.setattr(Findings, "is_accepted", lambda own, name: True)
    plain, _ = run_ranks(partial(validate_after_steps, swaps=False, sets_mode_first=sets_mode_first))
    assert torch.equal(swapped, plain)

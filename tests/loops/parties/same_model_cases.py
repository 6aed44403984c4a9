"""Cases of `test_same_model.py`, on two ranks."""

from __future__ import annotations

import warnings

import pytest
import torch
from torch import nn

import quorate
from quorate.core.errors import QuorateError
from tests.integrations.launch import run_cases
from tests.loops.parties.group_cases import join
from tests.loops.parties.personal import train


def enter(model, outside=(), **settings):
    """Return the warnings at the start of a loop."""
    optimizer = torch.optim.SGD([*model.parameters(), *outside], 0.1)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        with quorate.distributed(model, optimizer, **settings):
            return " ".join(str(each.message) for each in caught)


def stack(*middle):
    return nn.Sequential(nn.Linear(2, 2), *middle, nn.Linear(2, 2))


def case_all_ranks_refuse_another_model(_):
    rank = join()
    for settings in ({}, {"samples": 5}):
        with pytest.raises(QuorateError, match="rank 1 has the activation tanh before `2`, where the run has relu"):
            enter(stack(nn.Tanh() if rank else nn.ReLU()), **settings)
        with pytest.raises(QuorateError, match=r"it does not train `1\.weight`"):
            enter(stack(nn.PReLU().requires_grad_(not rank)), **settings)
        with pytest.raises(QuorateError, match=r"a parameter of the shape \[2\] in its optimizer"):
            enter(stack(), [nn.Parameter(torch.ones(1 + rank))], **settings)


def case_all_ranks_refuse_what_may_be_meant_unless_it_is_accepted(_):
    rank = join()
    frozen = nn.PReLU(init=rank).requires_grad_(False)
    for name, problem, arguments in [
        ("different settings", "rank 1 has the dropout 0.2", [stack(nn.Dropout(0.1 + 0.1 * rank))]),
        ("different frozen weights", "different values of `1.weight`", [stack(frozen)]),
        ("shared parameters", "outside `model`", [stack(), [nn.Parameter(torch.ones(1))]]),
    ]:
        with pytest.raises(QuorateError, match=f"(?s){problem}.*{name}"):
            enter(*arguments, samples=5)
        assert not enter(*arguments, samples=5, accept=[name])
    assert not enter(stack(), [nn.Parameter(torch.ones(1))])


def case_a_personal_head_stays_with_its_party(_):
    accuracy, _ = train(join())
    assert accuracy > 0.9


if __name__ == "__main__":
    run_cases(globals())

from __future__ import annotations

import pytest
import torch
from torch import nn

from quorate.core.errors import QuorateError
from quorate.loops.script._boost import Boost, RateFactors
from quorate.training._optimizer_trial import try_optimizer
from tests.loops import optimizers


def create(kind, lr, decay):
    weight = nn.Parameter(torch.linspace(-1, 1, 8))
    weight.grad = torch.linspace(3, -1, 8)
    return weight, kind([weight], lr=lr, weight_decay=decay)


@pytest.mark.parametrize("kind", [torch.optim.AdamW, optimizers.OwnAdamW, optimizers.WithoutRate])
@pytest.mark.parametrize("stretches_result", [False, True])
def test_a_boosted_step_is_that_of_a_higher_rate_with_the_same_decay(kind, stretches_result):
    weight, optimizer = create(kind, 0.01, 0.6)
    settings = dict(optimizer.param_groups[0])
    with Boost(optimizer, try_optimizer(optimizer)._replace(sets_own_rate=stretches_result)).apply(RateFactors(3, 2)):
        optimizer.step()
    expected, plain = create(kind, 0.06, 0.2)
    plain.step()
    torch.testing.assert_close(weight, expected)
    assert optimizer.param_groups[0] == settings


def test_what_is_written_within_a_step_is_kept_as_plain_numbers():
    weight, optimizer = create(optimizers.OwnAdamW, 0.01, 0.6)
    group = optimizer.param_groups[0]
    with Boost(optimizer, try_optimizer(optimizer)).apply(RateFactors(3, 2)):
        optimizer.state[weight]["last"] = group["lr"]
        group["lr"] = 0.5 * group["lr"] - 0.001
        group["weight_decay"] = 0.3
    assert (group["lr"], group["weight_decay"]) == (0.004, 0.3)
    assert type(group["lr"]) is type(optimizer.state[weight]["last"]) is float


def test_an_unforeseen_write_to_a_raised_tensor_is_refused():
    _, optimizer = create(optimizers.OwnAdamW, torch.tensor(0.01), 0.0)
    boost = Boost(optimizer, try_optimizer(optimizer))
    with pytest.raises(QuorateError, match="give it a float"), boost.apply(RateFactors(3)):
        optimizer.param_groups[0]["lr"].mul_(0.5)


def test_a_hook_that_converts_the_rate_is_followed_once_known_and_refused_before():
    _, optimizer = create(torch.optim.AdamW, 0.01, 0.0)
    group = optimizer.param_groups[0]

    def halve(boost, factor):
        with boost.apply(RateFactors(factor), has_hooks=True):
            group["lr"] = float(group["lr"]) / 2

    boost = Boost(optimizer, try_optimizer(optimizer))
    halve(boost, 1)
    halve(boost, 3)
    assert group["lr"] == 0.0025
    with pytest.raises(QuorateError, match="no longer known"):
        halve(Boost(optimizer, try_optimizer(optimizer)), 3)

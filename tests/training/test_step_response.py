"""What a trial shows of an optimizer, against the formulas of its steps."""

from __future__ import annotations

import copy
import random
from functools import partial

import pytest
import torch
from torch import nn
from torch.optim import SGD, Adam

from quorate.training.optimizer_trial import Behaviour, try_optimizer
from quorate.training.step_response import observe_steps
from tests.loops import optimizers


def observe(kind, dtype=torch.float32):
    return observe_steps(kind(nn.Linear(20, 20).to(dtype).parameters(), lr=0.0), Behaviour())  # as a warm-up begins


def compute_share(beta):
    """Return the weight of the newest of 25 gradients in their moving average."""
    return (1 - beta) / (1 - beta**25)


@pytest.mark.parametrize(
    ("kind", "share", "momentum", "normalises"),
    [
        (SGD, 1, 0, False),
        (partial(SGD, momentum=0.5), 0.5, 0.5, False),
        (partial(SGD, momentum=0.9), compute_share(0.9), 0.9, False),
        (partial(SGD, momentum=0.9, nesterov=True), 1.9 * 0.1 / (1 - 0.9**26), 0.9, False),
        (Adam, compute_share(0.9), 0.9, True),
        (partial(torch.optim.AdamW, betas=(0.5, 0.999)), 0.5, 0.5, True),
        (partial(Adam, betas=(0.98, 0.99)), compute_share(0.98), 0.98, True),
        (torch.optim.Adamax, compute_share(0.9), 0.9, True),
        (torch.optim.RMSprop, 1, 0, True),
        (torch.optim.Adagrad, 1, 0, True),
        (torch.optim.Adafactor, 1, 0, True),
        (optimizers.OwnAdamW, 1, 0, True),
    ],
)
def test_the_newest_share_and_the_momentum_are_those_of_the_formula(kind, share, momentum, normalises):
    found = observe(kind)
    assert found.newest_shares == pytest.approx([share], abs=0.011)
    assert found.momentum == pytest.approx(momentum, abs=0.011)
    assert (found.obstacle, found.normalises, found.has_fixed_length) == ("", normalises, False)
    assert found.tolerance.adaptive_rate
    assert not found.warms_up


class RMSpropFromOne(torch.optim.RMSprop):
    """Begins with mean squares of 1, as TensorFlow's RMSprop and timm's `RMSpropTF` do."""

    def step(self):
        for parameter in self.param_groups[0]["params"]:
            if not self.state[parameter]:
                self.state[parameter].update(step=torch.zeros(()), square_avg=torch.ones_like(parameter))
                self.state[parameter]["momentum_buffer"] = torch.zeros_like(parameter)
        super().step()


@pytest.mark.parametrize(
    "kind", [torch.optim.RAdam, partial(RMSpropFromOne, alpha=0.9), partial(RMSpropFromOne, alpha=0.9, momentum=0.9)]
)
def test_steps_that_grow_under_a_constant_gradient_are_a_warm_up(kind):
    assert observe(kind).tolerance.warms_up


def test_weights_of_16_bits_hide_nothing():
    assert observe(Adam, torch.bfloat16) == ("", (0.11,), 0.9, True, False, False)


def test_the_sign_of_a_momentum_has_a_fixed_length_and_an_unknown_memory():
    assert observe(optimizers.Lion) == ("", (0,), 1, True, True, False)


def test_muon_has_a_fixed_length():
    found = observe_steps(torch.optim.Muon([nn.Parameter(torch.ones(20, 20))]), Behaviour())
    assert (found.obstacle, found.has_fixed_length) == ("", True)


@pytest.mark.integration
@pytest.mark.parametrize("make_layer", [lambda: nn.Linear(80, 80), lambda: nn.Conv2d(32, 32, 4)], ids=["matrix", "4x4"])
def test_the_adamw_of_bitsandbytes_responds_like_pytorchs(make_layer):
    library = pytest.importorskip("bitsandbytes.optim", reason="needs `pip install -e '.[quantization]'`")
    optimizer = library.AdamW8bit(make_layer().parameters())
    assert observe_steps(optimizer, try_optimizer(optimizer)) == ("", (0.11,), 0.9, True, False, False)


def test_each_group_has_its_own_share_and_the_longest_memory_counts():
    groups = [{"params": [nn.Parameter(torch.ones(4))], "momentum": each} for each in (0, 0.9, 0.5)]
    found = observe_steps(SGD(groups), Behaviour())
    assert (found.newest_shares, found.momentum) == ((1, 0.11, 0.5), 0.9)


@pytest.mark.parametrize("kind", [optimizers.SearchingRate, optimizers.WithoutRate])
def test_an_optimizer_that_sets_its_own_rate_bears_no_gain(kind):
    optimizer = kind(nn.Linear(20, 20).parameters())
    found = observe_steps(optimizer, try_optimizer(optimizer))
    assert "sets its own learning rate" in found.obstacle
    assert not found.tolerance.adaptive_rate


def test_an_optimizer_that_undoes_merges_or_fails_bears_no_gain():
    class Failing(optimizers.OwnAdamW):
        def choose_rate(self, group):
            raise ValueError("needs a GPU")

    optimizer = optimizers.ScheduleFree(nn.Linear(20, 20).parameters())
    behaviour = try_optimizer(optimizer)
    assert observe_steps(optimizer, behaviour).obstacle == behaviour.conflict != ""
    assert observe(Failing).obstacle == "has failed in a trial of its steps (ValueError: needs a GPU)"


def test_the_optimizer_and_the_global_generators_stay_as_they_are():
    model = nn.Linear(20, 20)
    optimizer = optimizers.StochasticRounding(model.parameters(), lr=0.3)
    model(torch.ones(20)).sum().backward()
    optimizer.step()

    def read():
        gradients = [each.grad for each in model.parameters()]
        return model.state_dict(), gradients, optimizer.state_dict(), torch.get_rng_state(), random.getstate()[1]

    before = copy.deepcopy(read())
    observe_steps(optimizer, Behaviour())
    torch.testing.assert_close(read(), before, rtol=0, atol=0)

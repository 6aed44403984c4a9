from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.nn import functional

from quorate.core.errors import RecipeError
from quorate.core.layout import Layout
from quorate.core.trees import flatten, nest
from quorate.training.optimizer_trial import Behaviour
from quorate.training.own_optimizer import OwnOptimizer
from tests.loops.optimizers import OwnAdamW, StepSizeInGroup
from tests.tiny import mlp, randn


def grouped(model, lr=0.1):
    first, *_, last = model
    groups = [{"params": first.parameters(), "weight_decay": 0.1}, {"params": last.parameters(), "lr": lr / 2}]
    optimizer = torch.optim.AdamW(groups, lr=lr)
    return optimizer, torch.optim.lr_scheduler.OneCycleLR(optimizer, max_lr=lr, total_steps=20)


def plain(params):
    return torch.optim.SGD(params, lr=0.1, momentum=0.9)


def body_only(model):
    return torch.optim.SGD(model[0].parameters(), lr=0.1)


@pytest.mark.parametrize(("make", "settings"), [(grouped, {}), (grouped, {"lr": 0.01}), (plain, {}), (body_only, {})])
@pytest.mark.parametrize("interval", [1, 3])
@pytest.mark.parametrize("clip", [None, 0.1])
def test_steps_equal_those_of_the_user_optimizer_bitwise(make, settings, interval, clip):
    model = mlp()
    layout = Layout.from_module(model)
    update = OwnOptimizer("own.py:make", settings, clip, make, interval).update(layout)
    parameters, state = layout.flatten(model), {}
    made = make(model if make is not plain else model.parameters(), **settings)
    optimizer, scheduler = made if isinstance(made, tuple) else (made, None)
    x, y = randn(12, 6), torch.arange(12) % 3
    for step in range(9):
        model.zero_grad()
        functional.cross_entropy(model(x), y).backward()
        gradient = torch.cat([each.grad.reshape(-1) for each in model.parameters()])
        if clip:
            held = [each for group in optimizer.param_groups for each in group["params"]]
            nn.utils.clip_grad_norm_(held, clip)
        optimizer.step()
        if scheduler is not None and (step + 1) % interval == 0:
            scheduler.step()
        before = gradient.clone()
        if step == 5:  # as after a resumption
            update = OwnOptimizer("own.py:make", settings, clip, make, interval).update(layout)
        parameters, state = update(parameters, gradient, nest(flatten(state)))
        assert torch.equal(parameters, layout.flatten(model))
        assert torch.equal(gradient, before)


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda model: None, "must return an optimizer of torch, or (optimizer, scheduler); got NoneType"),
        (lambda model: model.missing, "optimizer `own.py:make` failed: AttributeError"),
        (
            lambda model: (o := torch.optim.SGD(model.parameters()), torch.optim.lr_scheduler.ReduceLROnPlateau(o)),
            "depends on a metric, and not on the step only",
        ),
    ],
)
def test_functions_that_cannot_be_used_are_refused(make, message):
    layout = Layout.from_module(mlp())
    update = OwnOptimizer("own.py:make", {}, None, make).update(layout)
    with pytest.raises(RecipeError) as error:
        update(torch.zeros(layout.numel), torch.ones(layout.numel), {"steps": torch.tensor(1)})
    assert message in str(error.value)


def test_a_clip_norm_that_would_reverse_the_gradient_is_refused():
    with pytest.raises(RecipeError, match="`clip_norm` must be positive; got -1"):
        OwnOptimizer("own", {}, clip_norm=-1.0)


@pytest.mark.parametrize(("decoupled", "expected"), [((True, False), [0.92, 0.82]), ((False, True), [0.88, 0.90])])
def test_a_boost_spares_the_decay_of_the_groups_that_a_trial_finds_decoupled(decoupled, expected, monkeypatch):
    def make(model):
        return OwnAdamW([{"params": [model.weight], "weight_decay": 1}, {"params": [model.bias], "weight_decay": 2}])

    monkeypatch.setattr("quorate.training.own_optimizer.try_optimizer", lambda _: Behaviour(decoupled_decay=decoupled))
    update = OwnOptimizer("own.py:make", {}, None, make).update(Layout.from_module(nn.Linear(1, 1)))
    parameters, _ = update(torch.ones(2), torch.ones(2), {}, 6, boost=3)
    # The step is 6 * 0.01 * (1 + decay), with a third of a decoupled decay.
    assert parameters.tolist() == pytest.approx(expected)


@pytest.mark.parametrize(("make", "undoes"), [(plain, False), (lambda params: OwnAdamW(params), True)])
def test_a_check_tries_only_optimizers_of_other_libraries(make, undoes, monkeypatch):
    monkeypatch.setattr("quorate.training.own_optimizer.try_optimizer", lambda _: Behaviour("resets the weights"))
    optimizer = OwnOptimizer("own.py:make", {}, None, make)
    assert not optimizer._tolerance.undoes_merges
    optimizer.check(Layout.from_module(mlp()))
    assert optimizer._tolerance == (False, 0, False, undoes, False)
    assert optimizer._memory == (1, None)


@pytest.mark.parametrize(("is_decoupled", "expected"), [(False, 1 - 0.06 * 4), (True, 1 - 0.06 * 2)])
def test_a_boost_divides_the_decay_of_an_untried_optimizer_only_if_it_is_declared_decoupled(is_decoupled, expected):
    def make(params):
        optimizer = torch.optim.SGD(params, lr=0.01, weight_decay=3)
        optimizer._steps_like_muon = is_decoupled
        return optimizer

    update = OwnOptimizer("own.py:make", {}, None, make).update(Layout.from_module(nn.Linear(1, 1, bias=False)))
    parameters, _ = update(torch.ones(1), torch.ones(1), {}, 6, boost=3)
    assert parameters.item() == pytest.approx(expected)


def test_a_step_size_that_the_optimizer_keeps_in_its_group_survives_a_resumption():
    model = mlp()
    layout = Layout.from_module(model)
    parameters = layout.flatten(model)
    optimizer = StepSizeInGroup(model.parameters())
    state = {}
    sum(each.sum() for each in model.parameters()).backward()
    for _ in range(3):
        optimizer.step()
        update = OwnOptimizer("own.py:make", {}, None, lambda params: StepSizeInGroup(params)).update(layout)
        parameters, state = update(parameters, torch.ones(layout.numel), nest(flatten(state)))
    assert torch.equal(parameters, layout.flatten(model))

from __future__ import annotations

from dataclasses import replace

import pytest
import torch
from torch import nn
from torch.nn import functional

from quorate.core.errors import RecipeError
from quorate.core.layout import Layout
from quorate.core.settings import TrainingSettings
from quorate.programs.synchronous_sgd import synchronous_sgd
from quorate.training.optimizer import Optimizer
from quorate.training.own_optimizer import OwnOptimizer
from quorate.training.unfreezing import first_steps
from tests.tiny import classes, train, training

STEPS, SWITCH = 30, 12


class Net(nn.Module):
    def __init__(self, frozen=False):
        super().__init__()
        self.backbone = nn.Sequential(nn.Linear(6, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Dropout(0.2))
        self.neck, self.head = nn.Linear(16, 4), nn.Linear(4, 3)
        self.backbone.requires_grad_(not frozen)

    def forward(self, x):
        return self.head(self.neck(self.backbone(x)))


def adamw(model):
    optimizer = torch.optim.AdamW([each for each in model.parameters() if each.requires_grad], weight_decay=0.1)
    return optimizer, torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=STEPS)


OPTIMIZERS = {
    "adamw": (Optimizer("adamw", {"lr": 0.01, "weight_decay": 0.1}), torch.optim.AdamW),
    "momentum": (Optimizer("sgd", {"lr": 0.01, "momentum": 0.9, "weight_decay": 0.1}, 0.3), torch.optim.SGD),
    "a function's": (OwnOptimizer("script.py:adamw", {}, 0.3, adamw), None),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.parametrize("accumulate", [1, 2])
def test_one_worker_has_the_bits_of_a_script_that_sets_requires_grad(name, accumulate):
    chosen, made_by_torch = OPTIMIZERS[name]
    task = replace(
        classes(lambda: Net(frozen=True)),
        unfreeze={"backbone": SWITCH, "neck.*": 5},
        training=TrainingSettings(accumulate=accumulate),
    )
    made = training(task, size=1)
    ends, _ = train(synchronous_sgd, made, optimizer=chosen, steps=STEPS, batch=16)

    model, (x, y) = Net(), (made.task.train.x, made.task.train.y)
    for parameter, start in zip(model.parameters(), made.layout.views(made.initial()).values(), strict=False):
        parameter.data = start.clone()
    if made_by_torch is None:
        optimizer, schedule = adamw(model)
    else:
        optimizer, schedule = made_by_torch(model.parameters(), **chosen.settings), None
    model.backbone.requires_grad_(False)
    model.neck.requires_grad_(False)
    for step in range(STEPS):
        if step == 5:
            model.neck.requires_grad_(True)
        if step == SWITCH:
            model.backbone.requires_grad_(True)
        batch = made.batch(0, step, 16)
        torch.manual_seed(batch.rand.fold(*batch.stream).seed)
        optimizer.zero_grad()
        for part in batch.indices.chunk(accumulate):
            (functional.cross_entropy(model(x[part]), y[part]) / accumulate).backward()
        if chosen.clip_norm:
            nn.utils.clip_grad_norm_(model.parameters(), chosen.clip_norm)
        optimizer.step()
        if schedule is not None:
            schedule.step()
    found = {name.removeprefix("model."): each for name, each in made.layout.views(ends[0]).items()}
    for name, parameter in model.named_parameters():
        assert torch.equal(found[name], parameter), name


def test_names_are_those_of_modules_and_parameters_or_patterns():
    model = Net()
    every = {f"backbone.{name}" for name, _ in model.backbone.named_parameters()}
    assert first_steps(model, {}) == {}
    assert first_steps(model, {"backbone": 3}) == dict.fromkeys(every, 3)
    assert first_steps(model, {"backbone.*": 3}) == dict.fromkeys(every, 3)
    assert first_steps(model, {"*.bias": 3, "neck.weight": 4}) == {
        **{name: 3 for name, _ in model.named_parameters() if name.endswith("bias")},
        "neck.weight": 4,
    }
    model.head.weight = model.neck.weight = nn.Parameter(torch.zeros(3, 3))  # tied: `head.weight` is another name
    assert first_steps(model, {"head.weight": 2}) == {"neck.weight": 2}


@pytest.mark.parametrize(
    ("table", "message"),
    [
        (
            {"backbon": 3},
            r"`backbon` is the name of no module or parameter of the model\nhint: did you mean `backbone`",
        ),
        ({"backbon.*": 3}, "did you mean `backbone`"),
        ({"backbone.0.wieght": 3}, "did you mean `backbone.0.weight`"),
        ({"encoder": 3}, "known: `backbone`, `head`, `neck`"),
        ({"neck": 3, "*.bias": 4}, "two steps for `neck.bias`: 3 by `neck`, and 4 by `[*].bias`"),
        ({"*": 9}, "leaves nothing to train in the first 9 steps"),
    ],
)
def test_what_cannot_be_unfrozen_is_refused(table, message):
    with pytest.raises(RecipeError, match=message):
        first_steps(Net(), table)


def test_an_optimizer_must_hold_what_is_unfrozen():
    def of_the_head(model):
        return torch.optim.SGD(model.head.parameters(), lr=0.1)

    made = training(replace(classes(Net), unfreeze={"backbone": 3}))
    with pytest.raises(RecipeError, match=r"`backbone.0.weight` is to be unfrozen at step 3, but the optimizer of"):
        train(synchronous_sgd, made, optimizer=OwnOptimizer("own.py:of_the_head", make=of_the_head), steps=4)


def test_a_program_that_does_not_state_its_step_is_refused():
    model = Net()
    layout = Layout.from_module(model, (), first_steps(model, {"backbone": 3}))
    update, flat = Optimizer("sgd", {"lr": 0.1}).update(layout), layout.flatten(model)
    with pytest.raises(RecipeError, match=r"write `update.at\(step\)`"):
        update(flat, flat, {})

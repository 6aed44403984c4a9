"""One worker of a recipe trains as an ordinary script does, and several with all samples as one."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch
from torch import nn
from torch.nn import functional

from quorate.core.settings import TrainingSettings
from quorate.programs.synchronous_sgd import synchronous_sgd
from quorate.tasks import Task
from quorate.training.optimizer import Optimizer
from quorate.training.own_optimizer import OwnOptimizer
from tests.tiny import classes, train, training

STEPS = 100


def net():
    return nn.Sequential(nn.Linear(6, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Dropout(0.2), nn.Linear(16, 3))


def make_optimizer(model):
    groups = [
        {"params": model[0].parameters(), "lr": 0.02},
        {"params": [*model[1].parameters(), *model[4].parameters()]},
    ]
    optimizer = torch.optim.AdamW(groups, lr=0.01, weight_decay=0.1)
    return optimizer, torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=STEPS)


@pytest.mark.slow
@pytest.mark.parametrize("precision", ["float32", "bfloat16"])
def test_one_worker_has_the_bits_of_a_plain_script(precision):
    settings = TrainingSettings(accumulate=2, precision=precision)
    made = training(replace(classes(net), training=settings), size=1)
    chosen = OwnOptimizer("script.py:make_optimizer", {}, 0.5, make_optimizer)
    ends, _ = train(synchronous_sgd, made, optimizer=chosen, steps=STEPS, batch=16)

    model, (x, y) = net(), (made.task.train.x, made.task.train.y)
    for parameter, start in zip(model.parameters(), made.layout.views(made.initial()).values(), strict=False):
        parameter.data = start.clone()
    optimizer, schedule = make_optimizer(model)
    for step in range(STEPS):
        batch = made.batch(0, step, 16)
        torch.manual_seed(batch.rand.fold(*batch.stream).seed)
        optimizer.zero_grad()
        for part in batch.indices.chunk(2):
            with torch.autocast("cpu", torch.bfloat16, enabled=precision == "bfloat16"):
                loss = functional.cross_entropy(model(x[part]), y[part]) / 2
            loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
        schedule.step()
    found = {name.removeprefix("model."): each for name, each in made.layout.views(ends[0]).items()}
    for name, tensor in model.state_dict().items():
        if name in dict(model.named_parameters()):
            assert torch.equal(found[name], tensor), name
        else:  # a buffer is its old value minus its change, which rounds once more
            torch.testing.assert_close(found[name], tensor.to(found[name].dtype))


def test_float16_is_close_to_float32_and_scales_the_loss():
    def loss(output, y):
        return functional.cross_entropy(output, y) * 1e-6  # a gradient that float16 would round to 0

    task = replace(classes(lambda: nn.Linear(6, 3)), loss=loss)
    exact = training(task)
    mixed = training(replace(task, training=TrainingSettings(precision="float16", loss_scale=2.0**40)))
    batch = exact.batch(0, 0, 16)
    expected, found = (made.gradient(made.initial(), batch)[1] for made in (exact, mixed))
    torch.testing.assert_close(found, expected, rtol=0.02, atol=1e-9)


@pytest.mark.integration
def test_workers_with_all_samples_train_a_transformer_as_one():
    def transformer():
        layer = nn.TransformerEncoderLayer(8, 2, 16, dropout=0.0, batch_first=True)
        return nn.Sequential(nn.Unflatten(1, (4, 8)), nn.TransformerEncoder(layer, 2), nn.Flatten(), nn.Linear(32, 3))

    data = classes(transformer, shape=(32,))
    task = Task(transformer, functional.cross_entropy, data.train, data.test)
    sgd = Optimizer("sgd", {"lr": 0.1}, clip_norm=0.1)
    ends = [
        train(synchronous_sgd, training(task, size=size), optimizer=sgd, steps=20, batch="full")[0][0]
        for size in (1, 4)
    ]
    torch.testing.assert_close(ends[0], ends[1], rtol=1e-5, atol=1e-6)

"""What a single process records for a rehearsal, and which loops are refused."""

from __future__ import annotations

import itertools

import pytest
import torch
from torch import nn

import quorate
from quorate.core.errors import QuorateError
from quorate.loops.rehearsal import recording
from quorate.loops.rehearsal.plain import find_step_seconds


@pytest.fixture
def first_loop(monkeypatch, tmp_path):
    monkeypatch.setenv(recording.VARIABLE, str(tmp_path))
    monkeypatch.setattr(recording, "_LOOPS", itertools.count())
    return recording.Recording(tmp_path, 0)


@pytest.mark.parametrize("has_scaler", [False, True])
def test_the_loss_is_the_mean_of_the_last_tenth_without_a_scalers_factor(first_loop, has_scaler):
    torch.manual_seed(0)
    model = nn.Linear(3, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    scaler = torch.amp.GradScaler("cpu", enabled=has_scaler)
    losses = []
    with quorate.distributed(model, optimizer, "auto"):
        for _ in range(20):
            for _ in range(2):
                loss = model(torch.randn(4, 3)).square().mean() / 2
                losses.append(loss.item())
                scaler.scale(loss).backward()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
    plain = first_loop.read_plain()
    assert plain.steps == 20
    assert plain.loss == pytest.approx(sum(losses[-4:]) / 2)


def test_the_warm_up_and_validations_are_no_part_of_a_step():
    usual = [1.5, 1.0, 1.0, 1.0, 0.5]  # a scheduler of 0.5 s, four micro-batches, and the update
    after_validation = [31.5, *usual[1:]]
    steps = [[60.0, *usual[1:]], usual, usual, after_validation, usual]
    assert find_step_seconds(steps) == pytest.approx((5.0, 0.2))


@pytest.mark.parametrize(
    ("settings", "cause"),
    [
        ({"program": "local_sgd", "period": 8}, "the program `local_sgd`"),
        ({"program": "auto", "federation": "fleet.json"}, "a loop with `federation=`"),
        ({"program": "auto", "samples": 100}, "workers with data of their own"),
        ({"codec": "int8"}, "a loop with its own codec"),
    ],
)
@pytest.mark.usefixtures("first_loop")
def test_a_loop_whose_time_is_unknown_is_refused_before_it_trains(settings, cause):
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with pytest.raises(QuorateError, match=f"a rehearsal can't tell the time of {cause}"):
        quorate.distributed(model, optimizer, **settings).__enter__()

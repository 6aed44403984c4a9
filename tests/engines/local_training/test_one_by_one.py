from __future__ import annotations

import socket
from dataclasses import replace

import torch
from torch import nn

from quorate.engines.local_training.one_by_one import OneByOne
from quorate.engines.local_training.shared_memory import receive, send
from quorate.federated.local import Trained
from quorate.training.optimizer import Optimizer
from tests.engines.local_training.local_work import planned
from tests.tiny import classes, training


def normalised():
    """Build a model with running statistics and random numbers."""
    return nn.Sequential(nn.Linear(6, 9), nn.BatchNorm1d(9), nn.Dropout(0.5), nn.Linear(9, 3))


def copied(trainer: OneByOne) -> OneByOne:
    """Return what another process would receive."""
    here, there = socket.socketpair()
    with here, there:
        send(here, trainer)
        return receive(there)


def test_another_process_trains_any_model_and_optimizer_with_the_same_bits():
    made = training(classes(normalised))
    works = [replace(each, optimizer=Optimizer("adam", {"lr": 0.01})) for each in planned(made, [12, 8], epochs=2)]
    own = OneByOne(made.gradient)
    other = copied(own)
    for mine, its in zip(own.train(works), other.train(works), strict=True):
        assert isinstance(mine, Trained)
        assert torch.equal(mine.parameters, its.parameters)
        assert mine.loss == its.loss
    assert not torch.equal(its.parameters, works[0].start)


def test_error_is_attributed_to_the_failing_client_only():
    made = training(classes(normalised))
    works = planned(made, [12, 8])
    own = sorted(set(works[1].orders[0].tolist()) - set(works[0].orders[0].tolist()))
    made.train.x[own[0]] = torch.nan
    trainer = OneByOne(made.gradient)
    chunk = trainer.train(works)
    assert [each is None for each in chunk] == [False, True]
    fine, error = trainer.results(works, chunk)
    assert fine is chunk[0]
    assert "not finite" in str(error)

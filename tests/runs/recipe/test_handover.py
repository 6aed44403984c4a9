"""Workers receive the objects of the program that starts them, through a pipe and in no other way."""

from __future__ import annotations

import os

import pytest
import torch
from torch import nn

import quorate
from quorate.engines.processes.launcher import read_from_launcher


@pytest.mark.processes
@pytest.mark.usefixtures("without_reports")
def test_all_workers_train_on_the_data_that_a_local_function_has_made_once(tmp_path):
    made, seen = [], []

    def make_task():
        made.append(data := (torch.randn(8, 4), torch.randn(8, 1)))
        return quorate.Task(lambda: nn.Linear(4, 1), nn.MSELoss(), data, data)

    options = {"steps": 5, "batch": "full", "optimizer": "sgd", "lr": 0.1, "diagnosis": {"trials": 0.0}}
    options |= {"record": {"evaluate": 2}, "on_evaluation": lambda step, line: seen.append((step, line["train_loss"]))}
    real = quorate.run(make_task, workers=2, out=tmp_path / "real", **options)
    (data,) = made
    simulated = quorate.simulate(lambda: nn.Linear(4, 1), data, data, 2, out=tmp_path / "simulated", **options)
    torch.testing.assert_close(real.parameters, simulated.parameters)
    assert [step for step, _ in seen] == [2, 4, 5] * 2
    assert dict(seen[:3]) == pytest.approx(dict(seen[3:]))


def test_a_file_in_place_of_the_pipe_is_not_read(tmp_path, monkeypatch):
    (tmp_path / "objects").write_bytes(b"anything")
    with (tmp_path / "objects").open("rb") as file:
        monkeypatch.setenv("QUORATE_PIPE", str(file.fileno()))
        monkeypatch.setenv("QUORATE_LAUNCHER", str(os.getppid()))
        assert read_from_launcher() is None

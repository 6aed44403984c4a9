from __future__ import annotations

import pytest

from tests.commands import refusal, write_recipe

MODEL = """
import torch
from torch import nn

from quorate.tasks import Data, Task


def task():
    data = Data(torch.zeros(8, 4), torch.zeros(8, dtype=torch.int64))
    return Task(Bypass, nn.functional.cross_entropy, data, data)


class Bypass(nn.Module):
    def __init__(self):
        super().__init__()
        self.a, self.b, self.c = nn.Linear(4, 2), nn.Linear(2, 2), nn.Linear(2, 2)

    def forward(self, x):
        x = self.a(x)
        return self.c(self.b(x)) + x
"""


@pytest.mark.integration
@pytest.mark.parametrize(
    ("changes", "says"),
    [
        ({"task": {"name": "bypass.py:task"}, "distance_correlation": None}, "the model can't be cut after `b`"),
        ({"program": {"name": "split_learning", "steps": 2, "cut": 9}}, "without the first 9, none is left"),
    ],
)
def test_check_refuses_a_model_that_split_learning_can_not_divide_as_the_run_does(
    changes, says, tmp_path, monkeypatch, capsys
):
    (tmp_path / "bypass.py").write_text(MODEL)
    recipe = write_recipe(tmp_path, changes, "split_learning")
    for command in (["check", recipe], ["run", recipe, "--out", tmp_path / "run"]):
        assert says in refusal(monkeypatch, capsys, *command)

from __future__ import annotations

import pytest

from quorate.analyses.advice.memory import require_memory
from quorate.core.errors import RecipeError
from quorate.runs.recipe.recipe import load
from tests.commands import write_recipe

PARAMETERS = 64 * 64 + 64 + 64 * 10 + 10
ACTIVATIONS = 20_000  # bytes of one sample, and of the largest layer's gradient while it is computed
TASK = """
import torch
from torch import nn
from quorate import Task

def task():
    data = torch.ones(4, 64), torch.zeros(4, 10)
    return Task(lambda: nn.Sequential(nn.Linear(64, 64), nn.Linear(64, 10)), nn.functional.mse_loss, data, data)
"""


@pytest.mark.integration
@pytest.mark.parametrize(
    ("shards", "each"), [(None, 12), ("states", 8 + 4 / 4), ("gradients", 4 + 8 / 4), ("parameters", 12 / 4)]
)
def test_parameters_gradients_and_momentum_must_fit(shards, each, tmp_path):
    program = {"name": "synchronous_sgd"} if shards is None else {"name": "sharded_sgd", "shards": shards}
    (tmp_path / "two.py").write_text(TASK)
    for spare, fits in ((ACTIVATIONS, True), (-1, False)):
        node = {"ranks": [2], "memory": each * PARAMETERS + spare}
        changes = {"workers": 4, "program": {**program, "steps": 5, "batch": 1}, "cluster": {"node": [node]}}
        recipe = load(write_recipe(tmp_path, {**changes, "task": {"name": "two.py:task"}}))
        training = recipe.training(4, None, divided=True)
        if fits:
            require_memory(recipe, training)
            continue
        with pytest.raises(RecipeError, match="rank 2 has"):
            require_memory(recipe, training)

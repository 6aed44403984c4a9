from __future__ import annotations

import pytest

from quorate.core.errors import RecipeError
from quorate.runs.recipe.recipe import load
from quorate.studies.advice.memory import require_memory
from tests.commands import write_recipe

PARAMETERS = 64 * 64 + 64 + 64 * 10 + 10


@pytest.mark.parametrize(
    ("shards", "each"), [(None, 12), ("states", 8 + 4 / 4), ("gradients", 4 + 8 / 4), ("parameters", 12 / 4)]
)
def test_parameters_gradients_and_momentum_must_fit(shards, each, tmp_path):
    program = {"name": "synchronous_sgd"} if shards is None else {"name": "sharded_sgd", "shards": shards}
    for spare, fits in ((1, True), (-1, False)):
        node = {"ranks": [2], "memory": each * PARAMETERS + spare}
        changes = {"workers": 4, "program": {**program, "steps": 5}, "cluster": {"node": [node]}}
        recipe = load(write_recipe(tmp_path, {**changes}))
        training = recipe.training(4, None, divided=True)
        if fits:
            require_memory(recipe, training)
            continue
        with pytest.raises(RecipeError, match="rank 2 has"):
            require_memory(recipe, training)

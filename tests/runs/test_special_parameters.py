"""Optimizers that would undo the averages of local steps."""

from contextlib import nullcontext

import pytest

from quorate.core.errors import RecipeError
from quorate.runs.recipe.recipe import resolve
from quorate.runs.special_parameters import check_parameters
from quorate.training.optimizer import Optimizer
from quorate.training.rate_tolerance import Tolerance
from tests.tiny import training


@pytest.mark.parametrize(
    ("program", "size", "is_refused"),
    [
        ({"name": "local_sgd", "steps": 2, "batch": 4}, 2, True),
        ({"name": "local_sgd", "steps": 2, "batch": 4}, 1, False),
        ({"name": "synchronous_sgd", "steps": 2, "batch": 4}, 2, False),
        ({"name": "federated", "rounds": 2}, 2, False),
    ],
)
def test_own_weights_are_refused_only_where_an_optimizer_outlasts_an_average(
    tmp_path, monkeypatch, program, size, is_refused
):
    tables = {"workers": size, "task": {"name": "digits"}, "program": program, "optimizer": {"name": "sgd", "lr": 0.1}}
    recipe = resolve(tables, "recipe", tmp_path)
    check_parameters(recipe, training(size=size))
    monkeypatch.setattr(Optimizer, "_tolerance", Tolerance(undoes_merges=True))
    with pytest.raises(RecipeError, match="own copy") if is_refused else nullcontext():
        check_parameters(recipe, training(size=size))

"""Short keywords stand for tables of a recipe."""

from __future__ import annotations

from pathlib import Path

import pytest

from quorate.core.errors import RecipeError
from quorate.runs.recipe.keywords import merge_keywords

BASE = {"program": {"name": "synchronous_sgd", "steps": 30, "batch": 4}, "optimizer": {"name": "sgd", "lr": 0.1}}


@pytest.mark.parametrize(
    ("given", "changed"),
    [
        (
            {"program": {"name": "local_sgd"}, "period": 8},
            {"program": {"name": "local_sgd", "steps": 30, "batch": 4}, "period": {"name": "every", "tau": 8}},
        ),
        ({"program": {"name": "gossip", "steps": 5}}, {"program": {"name": "gossip", "steps": 5}}),
        ({"epochs": 2, "batch_size": 8}, {"program": {"name": "synchronous_sgd", "epochs": 2, "batch": 8}}),
        ({"lr": 0.5}, {"optimizer": {"name": "sgd", "lr": 0.5}}),
    ],
)
def test_keywords_change_tables(given, changed):
    assert merge_keywords(BASE, given, Path.cwd()) == BASE | changed


@pytest.mark.parametrize(
    ("given", "hint"),
    [
        ({"period": 8}, 'program="local_sgd", period=8'),
        ({"learning_rate": 0.01}, "lr=0.01"),
        ({"program": {"name": "federated"}}, 'program="federated", rounds=50'),
        ({"program": {"name": "gossip", "steps": 5}, "epochs": 2}, "give one of them"),
        ({"optimizer": {"name": "sgd", "lr": 1}, "lr": 2}, "give one of them"),
    ],
)
def test_keywords_that_do_not_fit_are_refused(given, hint):
    with pytest.raises(RecipeError) as raised:
        merge_keywords(BASE, given, Path.cwd())
    assert raised.value.hint == hint

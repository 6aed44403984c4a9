from pathlib import Path

import pytest

from quorate.core import limits
from quorate.core.errors import RecipeError
from quorate.runs.recipe.recipe import resolve

PLAIN = {"task": {"name": "digits"}, "program": {"name": "synchronous_sgd", "steps": 1}, "optimizer": {"name": "adam"}}


def recipe(**changes):
    return resolve(PLAIN | changes, "a", Path())


@pytest.mark.parametrize(
    ("changes", "says"),
    [
        ({"workers": 10**9}, "may have 1,000,000 workers, got 1,000,000,000"),
        ({"simulator": {"threads": 4097}}, r"\[simulator\] `threads` may be 4,096 at most, got 4097"),
        ({"processes": {"timeout": 1e300}}, "`timeout` may be 1,000,000,000 at most"),
        ({"task": {"name": "tiny_gpt", "layers": 10**9}}, "`layers` may be 1,000 at most"),
        ({"program": {"name": "federated", "rounds": 1, "epochs": 10**9}}, "`epochs` may be 100,000 at most"),
        ({"program": {"name": "synchronous_sgd", "steps": 2**63}}, "`steps` may be 9,223"),
        ({"learning_rate": [{"name": "steps", "at": [1, 2**63]}]}, "`at` may be 9,223"),
    ],
)
def test_numbers_beyond_their_limits_are_refused(changes, says):
    with pytest.raises(RecipeError, match=says):
        recipe(**changes)


def test_long_trainings_are_accepted():
    assert recipe(program={"name": "synchronous_sgd", "epochs": 10**9}).epochs == 10**9


def test_workers_of_the_command_line_have_the_same_limit():
    with pytest.raises(RecipeError, match="may have 1,000,000 workers"):
        recipe().plan(10**9)


def test_a_deep_transformer_is_refused_before_its_data_are_read(monkeypatch):
    monkeypatch.setattr(limits, "machine_memory", lambda: 10**10)
    with pytest.raises(RecipeError, match="a model with 12,000,000,000 parameters or more would take at least 96"):
        recipe(task={"name": "tiny_gpt", "layers": 1000, "width": 1000}).training(1, None)

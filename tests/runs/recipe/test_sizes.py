from pathlib import Path

import pytest

from quorate.core import limits
from quorate.core.errors import RecipeError
from quorate.runs.recipe.given import build_recipe
from quorate.runs.recipe.recipe import resolve

PLAIN = {"task": {"name": "digits"}, "program": {"name": "synchronous_sgd", "steps": 1}, "optimizer": {"name": "adam"}}


def recipe(**changes):
    return resolve(PLAIN | changes, "a", Path())


@pytest.mark.parametrize(
    ("changes", "says"),
    [
        ({"workers": 10**9}, "may have at most 1,000,000 workers, got 1,000,000,000"),
        ({"simulator": {"threads": 4097}}, r"\[simulator\] `threads` may be 4,096 at most, got 4097"),
        ({"processes": {"timeout": 1e300}}, "`timeout` may be 1,000,000,000 at most"),
        ({"task": {"name": "tiny_gpt", "layers": 10**9}}, "`layers` may be 1,000 at most"),
        ({"program": {"name": "federated", "rounds": 1, "epochs": 10**9}}, "`epochs` may be 100,000 at most"),
        ({"program": {"name": "synchronous_sgd", "steps": 2**63}}, "`steps` may be 9,223"),
        ({"learning_rate": [{"name": "steps", "at": [1, 2**63]}]}, "`at` may be 9,223"),
        ({"program": {"name": "pipeline", "batch": 10**8, "micro_batches": 10**8}}, "`micro_batches` may be 10,000"),
        ({"optimizer": {"name": "sgd", "lr": 1e300}}, "`lr` must be within ±3.4e"),
        ({"optimizer": {"name": "sgd", "lr": float("inf")}}, "`lr` must be within"),
        ({"attack": {"name": "sign_flip", "scale": -1e39}}, "`scale` must be within"),
        ({"cluster": {"latency": 1e308}}, "`latency` must be within"),
        ({"cluster": {"node": [{"ranks": [0], "latency": "1e308 s"}]}}, "`latency` must be within"),
        ({"cluster": {"uplink": 1e-320}}, "`uplink` is too close to 0"),
    ],
)
def test_numbers_beyond_their_limits_are_refused(changes, says):
    with pytest.raises(RecipeError, match=says):
        recipe(**changes)


def test_long_trainings_are_accepted():
    assert recipe(program={"name": "synchronous_sgd", "epochs": 10**9}).epochs == 10**9


def test_workers_of_the_command_line_have_the_same_limit():
    with pytest.raises(RecipeError, match="may have at most 1,000,000 workers"):
        recipe().plan(10**9)


def test_a_deep_transformer_is_refused_before_its_data_are_read(monkeypatch):
    monkeypatch.setattr(limits, "machine_memory", lambda: 10**10)
    with pytest.raises(RecipeError, match="a model with 12,000,000,000 parameters or more would take at least 96"):
        recipe(task={"name": "tiny_gpt", "layers": 1000, "width": 1000}).training(1, None)


def test_a_link_may_have_no_limit():
    assert recipe(cluster={"uplink": float("inf")}).cluster.uplink == float("inf")
    assert recipe(cluster={"uplink": 1e100}, federation={"answer": 1e100}).federation.answer == 1e100


@pytest.mark.integration
@pytest.mark.parametrize("text", ["a = " + "[" * 5000 + "]" * 5000, "a = " + "1" * 5000, "a ="], ids=range(3))
def test_invalid_toml_is_a_recipe_error_in_programs_too(tmp_path, text):
    (tmp_path / "a.toml").write_text(text)
    with pytest.raises(RecipeError, match="recipe `a` is not valid TOML"):
        build_recipe(tmp_path / "a.toml", {})

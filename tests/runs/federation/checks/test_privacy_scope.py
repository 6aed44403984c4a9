"""What `quorate check` requires of a private training, and says of its epsilon."""

from pathlib import Path

import pytest
import torch

from quorate.core.errors import RecipeError
from quorate.core.prng import Rand
from quorate.runs.federation.checks.expected_privacy import describe_client_epsilon, describe_example_epsilon
from quorate.runs.federation.checks.privacy_scope import (
    check_private_training,
    collect_privacy_warnings,
    describe_scope,
)
from quorate.runs.recipe.recipe import resolve
from quorate.runs.result import summary
from quorate.tasks import Data, Task
from quorate.tasks.partitions.iid import iid
from quorate.training.training import Training

pytest.importorskip("dp_accounting", reason="needs `pip install -e '.[differential-privacy]'`")

CLIENTS = {"clip_norm": 1.0, "noise_multiplier": 4.0}
EXAMPLES = {"example_clip_norm": 1.0, "example_noise_multiplier": 4.0}
X, Y = torch.randn(200, 100, generator=Rand(0).generator()), torch.arange(200) % 2


def recipe_of(privacy, task="digits", **program):
    tables = {"workers": 4, "task": {"name": task}, "optimizer": {"name": "sgd", "lr": 0.1}, "privacy": privacy}
    return resolve(tables | {"program": {"name": "federated", "rounds": 2, "cohort": 4, **program}}, "made", Path())


def training_of(train=None):
    task = Task(lambda: torch.nn.Linear(100, 20), torch.nn.functional.cross_entropy, train or (X, Y), Data(X, Y))
    return Training(task, iid, 4, Rand(0))


@pytest.mark.parametrize(
    ("privacy", "problem"),
    [
        ({"bits": 8}, "rounding the 2,020 entries of an update can make it 1.2 times as long"),
        ({"bits": 8, "noise": "distributed", "noise_multiplier": 0.05}, "needs at least 4"),
        ({"bits": 8, "noise": "distributed"}, "8 bits are too few"),
    ],
)
def test_integers_that_are_too_coarse_for_the_noise_are_refused(privacy, problem):
    chosen = CLIENTS | {"secure_aggregation": True} | privacy
    with pytest.raises(RecipeError, match=problem):
        check_private_training(recipe_of(chosen), training_of())
    check_private_training(recipe_of(chosen | {"bits": 16}), training_of())


def test_the_unit_and_what_is_not_covered_are_named():
    lines = dict(describe_scope(recipe_of(EXAMPLES, "movielens"), training_of()))
    assert lines["epsilon protects"].startswith("one rating, not a user")
    assert "evaluations" in lines["not covered"]
    lines = dict(describe_scope(recipe_of(CLIENTS, cohort=2), training_of()))
    assert "don't know which clients were selected" in lines["epsilon protects"]
    assert "losses" in lines["not covered"]
    assert describe_scope(recipe_of({"clip_norm": 1.0}), training_of()) == []


@pytest.mark.parametrize(("privacy", "delta"), [(CLIENTS, 0.99), (EXAMPLES, 1 / 200)])
def test_a_meaningless_delta_is_warned_of(privacy, delta):
    assert collect_privacy_warnings(recipe_of(privacy), training_of()) == []
    (warning,) = collect_privacy_warnings(recipe_of(privacy | {"delta": delta}), training_of())
    assert f"`delta` = {delta} is too large" in warning


def test_a_small_epsilon_with_a_large_delta_is_not_called_strong():
    assert describe_client_epsilon(recipe_of(CLIENTS | {"delta": 0.5})).endswith(
        "next to no protection; use a smaller delta"
    )


@pytest.mark.integration
@pytest.mark.parametrize("in_memory", [True, False])
def test_identical_samples_are_warned_of(in_memory):
    x, y = (torch.cat([each, each[:1], each[:1]]) for each in (X, Y))
    training = training_of((x, y) if in_memory else list(zip(x, y, strict=True)))
    (warning,) = collect_privacy_warnings(recipe_of(EXAMPLES), training)
    assert warning.startswith(f"3 of {len(x)} training samples are identical to another one")
    assert "(groups of identical samples: 1; samples in the largest: 3)" in warning


@pytest.mark.integration
def test_the_forecast_leaves_out_samples_that_are_held_out():
    halved = describe_example_epsilon(recipe_of(EXAMPLES, held_out=0.5), training_of())
    assert halved == describe_example_epsilon(recipe_of(EXAMPLES), training_of((X[:100], Y[:100])))


def test_model_unsuitable_for_dp_sgd_is_refused_before_training():
    class Decaying(torch.nn.Linear):
        def forward(self, x):
            self.weight.data.mul_(0.5 if x.sum().item() else 1.0)
            return super().forward(x)

    task = Task(lambda: Decaying(100, 2), torch.nn.functional.cross_entropy, (X, Y), Data(X, Y))
    with pytest.raises(RecipeError, match="changes its parameters"):
        check_private_training(recipe_of(EXAMPLES), Training(task, iid, 4, Rand(0)))


@pytest.mark.parametrize(
    ("privacy", "program", "problem"),
    [
        (CLIENTS | {"noise_multiplier": 1e-200}, {}, "`noise_multiplier` must be between"),
        (EXAMPLES | {"example_noise_multiplier": 1e200}, {}, "`example_noise_multiplier` must be between"),
        (EXAMPLES | {"count_noise_multiplier": 1e-200}, {}, "`count_noise_multiplier` must be between"),
        (EXAMPLES | {"example_clip_norm": 1e200}, {}, "standard deviation of the noise, at most"),
        (EXAMPLES | {"delta": 1e-300}, {}, "`delta` must be at least"),
        ({}, {"over_selection": 1e308}, "`over_selection` is a fraction of the cohort, at most"),
    ],
)
def test_numbers_that_nothing_can_be_computed_with_are_refused(privacy, program, problem):
    with pytest.raises(RecipeError, match=problem):
        recipe_of(privacy, **program).plan(4)


def test_an_epsilon_is_not_printed_as_a_test_metric():
    numbers = {"accuracy": 0.5, "loss": 1.0, "steps": 2, "wall_seconds": 1.0, "clock_seconds": 1.0, "bytes": 0}
    result = numbers | {"run": "none", "metrics": {"example_epsilon": 3.01}}
    lines = summary(result, {"engine": "simulator", "federated": True, "workers": 4, "result": result})
    assert lines[0] == "test accuracy 0.5000, test loss 1.0000 after 2 rounds of 4 clients"
    assert any(line.startswith("example_epsilon 3.01 protects") for line in lines)

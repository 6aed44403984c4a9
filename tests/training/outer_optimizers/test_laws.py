"""Laws of every outer optimizer; a new file in `quorate/training/outer_optimizers` is tested unasked."""

from __future__ import annotations

import pytest
import torch

from quorate.core import registry
from quorate.core.errors import RecipeError
from quorate.core.trees import flatten, leaves, nest
from tests.tiny import randn
from tests.training.outer_optimizers.trajectories import draws, walk

NAMES = sorted(registry.names("outer_optimizer"))
every_optimizer = pytest.mark.parametrize("name", NAMES)


def made(name, **settings):
    return registry.build("outer_optimizer", {"name": name} | settings)


def test_components_are_discovered():
    assert {"sgd", "momentum", "adam", "yogi", "adagrad"} <= set(NAMES)


@every_optimizer
def test_default_instances_are_equal_and_hashable(name):
    assert made(name) == made(name)
    assert hash(made(name)) == hash(made(name))


@every_optimizer
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_steps_in_place_and_only_reads_the_gradient(name, dtype):
    optimizer = made(name)
    parameters, gradient = randn(9, dtype=dtype), randn(9, seed=1, dtype=dtype)
    before = gradient.clone()
    state = optimizer.init(parameters)
    after, new = optimizer.step(parameters, gradient, state)
    assert after is parameters
    assert after.dtype == dtype
    assert torch.equal(gradient, before)
    assert [id(tensor) for _, tensor in leaves(new)] == [id(tensor) for _, tensor in leaves(state)]


@every_optimizer
def test_step_opposes_the_gradient_and_is_zero_for_a_zero_gradient(name):
    (first,) = walk(made(name), draws(1))
    assert bool((first * draws(1)[0] < 0).all())
    (still,) = walk(made(name), [torch.zeros(7, dtype=torch.float64)])
    assert torch.equal(still, torch.zeros(7, dtype=torch.float64))


@every_optimizer
def test_each_coordinate_is_updated_independently(name):
    """So that fragments of the parameters may be stepped one by one."""
    whole = walk(made(name), draws())
    parts_of_it = [walk(made(name), [each[place] for each in draws()]) for place in (slice(0, 3), slice(3, 7))]
    for one, first, second in zip(whole, *parts_of_it, strict=True):
        assert torch.equal(one, torch.cat([first, second]))


@every_optimizer
def test_is_restored_from_a_checkpoint_with_the_same_bits(name):
    optimizer, parameters = made(name), torch.zeros(7, dtype=torch.float64)
    state = optimizer.init(parameters)
    for gradient in draws():
        parameters, state = optimizer.step(parameters, gradient, nest(flatten(state)))
    assert torch.equal(parameters, walk(made(name), draws())[-1])


@every_optimizer
@pytest.mark.parametrize("lr", [0.0, -1.0, float("nan")])
def test_refuses_a_learning_rate_that_is_not_positive(name, lr):
    with pytest.raises(RecipeError, match="`lr` must be positive; got"):
        made(name).__class__(lr=lr)

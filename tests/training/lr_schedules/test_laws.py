"""Laws of every learning rate; a new file in `quorate/training/lr_schedules` is tested unasked."""

from __future__ import annotations

import importlib
import math

import pytest

from quorate.core import registry
from quorate.training.lr_schedules import Product

NAMES = sorted(registry.names("learning_rate"))


def of_name(name):
    settings = getattr(importlib.import_module(f"quorate.training.lr_schedules.{name}"), "EXAMPLES", ({},))
    return [registry.build("learning_rate", {"name": name} | each) for each in settings]


ALL = [pytest.param(each, id=f"{name}-{number}") for name in NAMES for number, each in enumerate(of_name(name))]


def test_components_are_discovered():
    assert {"constant", "steps", "cosine", "warmup"} <= set(NAMES)


@pytest.mark.parametrize("rate", ALL)
@pytest.mark.parametrize("size", [1, 2, 1000])
def test_schedule_is_a_pure_function_with_finite_factors(rate, size):
    factors = [rate(step, size) for step in range(60)]
    assert all(isinstance(each, float) and 0 <= each < math.inf for each in factors)
    assert [rate(step, size) for step in reversed(range(60))] == factors[::-1]
    assert sum(factors) > 0


def test_several_are_multiplied():
    ramp = registry.build("learning_rate", {"name": "warmup", "steps": 4})
    decay = registry.build("learning_rate", {"name": "steps", "at": [6]})
    assert [Product((ramp, decay))(step, 3) for step in (0, 2, 4, 6)] == pytest.approx([1, 2, 3, 0.3])
    assert Product(())(5, 2) == 1

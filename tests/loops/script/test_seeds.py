from __future__ import annotations

import random
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from quorate.loops.script.script_objects import ScriptObjects
from quorate.loops.script.seeds import list_seeds, read_seed, use_seed

KINDS = {
    "torch": lambda seed: torch.Generator().manual_seed(seed),
    "numpy": lambda seed: np.random.Generator(np.random.Philox(seed)),
    "legacy numpy": np.random.RandomState,
    "python": random.Random,
}
each_kind = pytest.mark.parametrize("make", KINDS.values(), ids=KINDS)


def draw(generator):
    if isinstance(generator, torch.Generator):
        return torch.rand((), generator=generator).item()
    return generator.random()


def test_integer_seeds_are_listed_and_then_each_generator_once():
    shared = torch.Generator()
    bare = random.Random(0)
    first = SimpleNamespace(seed=0, generator=shared)
    second = SimpleNamespace(initial_seed=3, generator=shared)
    unseeded = [SimpleNamespace(seed=True, initial_seed=None, generator=None), random.SystemRandom(), range(3)]
    assert list_seeds([first, second, bare, *unseeded]) == [(first, "seed"), (second, "initial_seed"), shared, bare]


@each_kind
def test_a_generator_draws_from_the_given_seed_and_then_continues_its_own_sequence(make):
    generator = make(3)
    untouched = make(3)
    assert draw(generator) == draw(untouched)
    with use_seed(list_seeds(ScriptObjects(sampler=generator).list_samplers()), 8):
        assert draw(generator) == draw(make(8))
    assert draw(generator) == draw(untouched)


@each_kind
def test_generators_are_told_apart_by_their_seeds(make):
    assert read_seed(make(3)) == read_seed(make(3)) != read_seed(make(4))


def test_all_seeds_have_the_value_within_the_context():
    seeds = [(SimpleNamespace(seed=3), "seed"), torch.Generator().manual_seed(4)]
    with use_seed(seeds, 8):
        assert list(map(read_seed, seeds)) == [8, 8]
    assert list(map(read_seed, seeds)) == [3, 4]

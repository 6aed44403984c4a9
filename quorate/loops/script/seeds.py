"""The seeds of a script's samplers and generators, besides the global ones."""

from __future__ import annotations

import random
import zlib
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import numpy as np
import torch

_NAMES = ("seed", "initial_seed")  # of `DistributedSampler`, and of Accelerate's `SeedableRandomSampler`

OwnGenerator = torch.Generator | np.random.Generator | np.random.RandomState | random.Random
Seed = OwnGenerator | tuple[Any, str]
"""A generator, or a sampler with the name of its seed."""


def list_seeds(samplers: Iterable[Any]) -> list[Seed]:
    """Return the seeds of those samplers and loaders that don't use the global generator."""
    seeds: list[Seed] = []
    generators = {}
    for sampler in samplers:
        attributes = getattr(sampler, "__dict__", {})
        seeds += [(sampler, name) for name in _NAMES if type(attributes.get(name)) is int]
        generator = attributes.get("generator", sampler)
        if isinstance(generator, OwnGenerator) and not isinstance(generator, random.SystemRandom):
            generators[id(generator)] = generator
    return [*seeds, *generators.values()]


def read_seed(seed: Seed) -> int:
    """Return its value; for a generator that does not remember that, a checksum of its state."""
    if isinstance(seed, tuple):
        return int(getattr(*seed))
    if isinstance(seed, torch.Generator):
        return seed.initial_seed()
    return zlib.crc32(repr(_read_state(seed)).encode())


def describe_state(seed: Seed) -> int:
    """Return a checksum that is equal for two seeds if they give the same numbers from now on."""
    state = _read_state(seed)
    return zlib.crc32(state.numpy().tobytes() if isinstance(state, torch.Tensor) else repr(state).encode())


def write_seed(seed: Seed, value: int) -> None:
    """Set it to a number below 2^32."""
    if isinstance(seed, tuple):
        setattr(*seed, value)
    elif isinstance(seed, torch.Generator):
        seed.manual_seed(value)
    elif isinstance(seed, np.random.Generator):
        seed.bit_generator.state = type(seed.bit_generator)(value).state
    else:
        seed.seed(value)


def _read_state(seed: Seed) -> Any:
    if isinstance(seed, tuple):
        return getattr(*seed)
    if isinstance(seed, np.random.Generator):
        return seed.bit_generator.state
    return seed.getstate() if isinstance(seed, random.Random) else seed.get_state()


def _write_state(seed: Seed, state: Any) -> None:
    if isinstance(seed, tuple):
        setattr(*seed, state)
    elif isinstance(seed, np.random.Generator):
        seed.bit_generator.state = state
    elif isinstance(seed, random.Random):
        seed.setstate(state)
    else:
        seed.set_state(state)


@contextmanager
def use_seed(seeds: Iterable[Seed], value: int) -> Iterator[None]:
    """Give all seeds one value within this context."""
    with ExitStack() as stack:
        for each in seeds:
            stack.callback(_write_state, each, _read_state(each))
            write_seed(each, value)
        yield

"""Makes workers draw different data, although each runs the same script with the same seeds."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch

from quorate.core.prng import Rand
from quorate.loops.script._generators import GENERATORS
from quorate.programs._rounds.messages import compute_crc

_SEEDS = ("seed", "initial_seed")  # of `DistributedSampler`, and of Accelerate's `SeedableRandomSampler`

Seed = torch.Generator | tuple[Any, str]
"""A generator, or a sampler with the name of its seed."""


def list_seeds(samplers: Iterable[Any]) -> list[Seed]:
    """Return the seeds of those samplers and loaders that don't use the global generator."""
    seeds: list[Seed] = []
    generators = {}
    for sampler in samplers:
        attributes = getattr(sampler, "__dict__", {})
        seeds += [(sampler, name) for name in _SEEDS if type(attributes.get(name)) is int]
        generator = attributes.get("generator", sampler)
        if isinstance(generator, torch.Generator):
            generators[id(generator)] = generator
    return [*seeds, *generators.values()]


def _get_value(seed: Seed) -> int:
    return int(seed.initial_seed() if isinstance(seed, torch.Generator) else getattr(*seed))


def describe_generators() -> tuple[int, ...]:
    """Return a checksum of each global generator."""
    return tuple(compute_crc({"state": each.read()}) for each in GENERATORS)


def describe_samplers(seeds: Iterable[Seed]) -> int:
    """Return a checksum of the samplers' seeds and ranks; 0 if there are none."""
    texts = {str((_get_value(each), getattr(each[0], "rank", 0) if isinstance(each, tuple) else 0)) for each in seeds}
    return Rand(0).fold(*sorted(texts)).seed % (1 << 32) if texts else 0


def reseed_generators(rand: Rand) -> None:
    """Give each global generator a seed that depends on `rand` and on its state."""
    for generator, checksum in zip(GENERATORS, describe_generators(), strict=True):
        generator.seed(rand.fold(checksum).seed % (1 << 31))


def reseed_samplers(seeds: Iterable[Seed], rand: Rand) -> None:
    """Change the samplers' seeds; equal ones stay equal, so the processes of a worker still divide their data."""
    for seed in seeds:
        value = rand.fold(str(_get_value(seed))).seed % (1 << 31)
        if isinstance(seed, torch.Generator):
            seed.manual_seed(value)
        else:
            setattr(*seed, value)

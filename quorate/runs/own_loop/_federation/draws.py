"""Makes workers draw different data, although each runs the same script with the same seeds."""

from __future__ import annotations

import random
from typing import Any

import numpy as np
import torch
from torch.utils.data import Sampler

from quorate.core.prng import Rand
from quorate.engines.own_loop.wrappers import _find_instances
from quorate.programs._rounds.messages import compute_crc

_SEEDS = ("seed", "initial_seed")  # of `DistributedSampler`, and of Accelerate's `SeedableRandomSampler`


def _list_seeds() -> list[tuple[Any, str]]:
    """Return each sampler that does not use the global generator, with the name of its seed or generator."""
    found = []
    for sampler in _find_instances(Sampler):
        names = [name for name in _SEEDS if type(vars(sampler).get(name)) is int]
        if isinstance(vars(sampler).get("generator"), torch.Generator):
            names.append("generator")
        found += [(sampler, name) for name in names]
    return found


def _get_seed(sampler: Any, name: str) -> int:
    value = getattr(sampler, name)
    return int(value.initial_seed() if isinstance(value, torch.Generator) else value)


def describe_generator() -> int:
    """Return a checksum of torch's global generator."""
    return compute_crc({"state": torch.get_rng_state()})


def describe_samplers() -> int:
    """Return a checksum of the samplers' seeds and ranks; 0 if there are none."""
    seeds = {str((_get_seed(sampler, name), getattr(sampler, "rank", 0))) for sampler, name in _list_seeds()}
    return Rand(0).fold(*sorted(seeds)).seed % (1 << 32) if seeds else 0


def reseed_generators(rand: Rand) -> None:
    """Give the global generators of torch, NumPy and Python a seed that depends on `rand` and on torch's state."""
    seed = rand.fold(describe_generator()).seed % (1 << 31)
    torch.manual_seed(seed)
    np.random.seed(seed)
    random.seed(seed)


def reseed_samplers(rand: Rand) -> None:
    """Change the samplers' seeds; equal ones stay equal, so the processes of a worker still divide their data."""
    seeds = [
        (sampler, name, rand.fold(str(_get_seed(sampler, name))).seed % (1 << 31)) for sampler, name in _list_seeds()
    ]
    for sampler, name, seed in seeds:
        if name == "generator":
            sampler.generator.manual_seed(seed)
        else:
            setattr(sampler, name, seed)

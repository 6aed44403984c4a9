"""Makes workers draw different data, although each runs the same script with the same seeds."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from torch.utils.data import DataLoader, RandomSampler, SubsetRandomSampler, WeightedRandomSampler

from quorate.core.prng import Rand
from quorate.loops.script.generators import GENERATORS
from quorate.loops.script.script_objects import _list_nested_samplers, find_length
from quorate.loops.script.seeds import Seed, read_seed, write_seed
from quorate.programs.rounds.messages import compute_crc

_SHUFFLING = (RandomSampler, SubsetRandomSampler, WeightedRandomSampler)


def describe_generators() -> tuple[int, ...]:
    """Return a checksum of each global generator."""
    return tuple(compute_crc({"state": each.read()}) for each in GENERATORS)


def describe_samplers(seeds: Iterable[Seed]) -> int:
    """Return a checksum of the samplers' seeds and ranks; 0 if there are none."""
    texts = {str((read_seed(each), getattr(each[0], "rank", 0) if isinstance(each, tuple) else 0)) for each in seeds}
    return Rand(0).fold(*sorted(texts)).seed % (1 << 32) if texts else 0


def reseed_generators(rand: Rand) -> None:
    """Give each global generator a seed that depends on `rand` and on its state."""
    for generator, checksum in zip(GENERATORS, describe_generators(), strict=True):
        generator.seed(rand.fold(checksum).seed % (1 << 31))


def reseed_samplers(seeds: Iterable[Seed], rand: Rand) -> None:
    """Change the samplers' seeds; equal ones stay equal, so the processes of a worker still divide their data."""
    for seed in seeds:
        write_seed(seed, rand.fold(str(read_seed(seed))).seed % (1 << 31))


def repeats_prefix(loader: DataLoader[Any], step: int) -> bool:
    """Return whether a loader may have a fixed order, whose end the run has not reached at a step."""
    length = find_length(loader)
    if length is None:
        return True
    samplers = _list_nested_samplers(loader)
    shuffles = any(isinstance(each, _SHUFFLING) or getattr(each, "shuffle", False) is True for each in samplers)
    return length > step and not shuffles

"""Lets all processes draw the same random numbers while they read data, so that they shuffle alike."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from types import FunctionType, GeneratorType, ModuleType
from typing import Any

import numpy as np
import torch

from quorate.core.global_generators import seed_all_temporarily, set_seed
from quorate.loops.script.frames import list_generator_variables
from quorate.loops.script.reachable import read_attributes
from quorate.loops.script.seeds import OwnGenerator, Seed, use_seed, write_seed

_DEEPEST = 8  # levels of objects; the transforms of a data set may be nested
_MOST_ENTRIES = 64  # of a container that is not taken for data
_MOST_OBJECTS = 2000


def _list_members(value: Any) -> Sequence[Any]:
    kind = type(value)
    if issubclass(kind, type | ModuleType | FunctionType | torch.Tensor):
        return ()
    if kind in (list, tuple, dict):
        return list(value.values() if kind is dict else value) if len(value) <= _MOST_ENTRIES else ()
    if kind is GeneratorType:
        return list_generator_variables(value)
    return list(read_attributes(value).values())


def find_generators(data: Any) -> list[OwnGenerator]:
    """Return the random generators that a loader, sampler or data set holds, as augmentations do."""
    found = {id(data): data}
    level = [data]
    for _ in range(_DEEPEST):
        members = {id(member): member for each in level for member in _list_members(each)}
        level = [each for key, each in members.items() if key not in found][: _MOST_OBJECTS - len(found)]
        found |= {id(each): each for each in level}
    generators = [each for each in found.values() if issubclass(type(each), OwnGenerator)]
    shared = (torch.default_generator, np.random.random.__self__, random.random.__self__)  # type: ignore[attr-defined]
    return [each for each in generators if not isinstance(each, random.SystemRandom) and each not in shared]


def seed_generators(generators: Sequence[Seed], seed: int) -> None:
    """Give some generators seeds that follow from one, and differ from each other."""
    for number, each in enumerate(generators):
        write_seed(each, (seed + number) % (1 << 32))


@contextmanager
def draw_in_common(own: Sequence[Seed] = ()) -> Iterator[Callable[[int], None]]:
    """Yield a function that seeds the global generators and some others; all get their states back afterwards."""
    device = "cuda" if torch.cuda.is_available() else "cpu"

    def reseed(seed: int) -> None:
        seed %= 1 << 32
        set_seed(seed, device)
        np.random.seed(seed)
        random.seed(seed)
        seed_generators(own, seed)

    with seed_all_temporarily(0), use_seed(own, 0):
        yield reseed

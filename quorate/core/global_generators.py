"""The global random generators of torch, NumPy and Python, which users' scripts draw from.

A script may split its data at random, at import time or in a function. Every process that loads the script must get the
same data, also when a run is resumed. So the file is imported with seeded generators, and each of its data functions
starts from the generator states after the import.

Models draw from torch's generators; on a GPU, from that GPU's generator. `torch.manual_seed` and
`torch.random.fork_rng` are avoided because they would initialize all GPUs of the machine, even for a CPU run.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch

Drawn = Callable[[], bool]
"""Returns whether random numbers have been drawn since the generators were seeded."""


class RandomState:
    """The present states of the generators of torch, NumPy and Python, and of a device's."""

    def __init__(self, device: torch.device | str = "cpu") -> None:
        self._generators = _torch_generators(device)
        self._of_torch = [each.get_state() for each in self._generators]
        self._of_numpy: Any = np.random.get_state()
        self._of_python = random.getstate()

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, RandomState) or not all(map(torch.equal, self._of_torch, other._of_torch)):
            return False
        return self._of_python == other._of_python and all(map(np.array_equal, self._of_numpy, other._of_numpy))

    def restore(self) -> None:
        """Set the generators to these states."""
        for each, state in zip(self._generators, self._of_torch, strict=True):
            each.set_state(state)
        np.random.set_state(self._of_numpy)
        random.setstate(self._of_python)


_after: dict[str, RandomState] = {}
"""The generator states after each module's import, by module name."""


@contextmanager
def preserve_rng_state(device: torch.device | str) -> Iterator[None]:
    """Restore torch's CPU generator, and the device's generator if it is a GPU, when the context exits."""
    generators = _torch_generators(device)
    before = [each.get_state() for each in generators]
    try:
        yield
    finally:
        for each, state in zip(generators, before, strict=True):
            each.set_state(state)


@contextmanager
def seed_temporarily(seed: int, device: torch.device | str) -> Iterator[Drawn]:
    """Seed torch's generators for a device within the context; yield a function that says if they were drawn from."""
    with preserve_rng_state(device):
        set_seed(seed, device)
        generators = _torch_generators(device)
        before = [each.get_state() for each in generators]
        yield lambda: any(not torch.equal(each.get_state(), was) for each, was in zip(generators, before, strict=True))


@contextmanager
def seed_all_temporarily(seed: int) -> Iterator[None]:
    """Seed the generators of torch, NumPy and Python with a 32-bit seed, and restore them on exit."""
    before = RandomState()
    try:
        with seed_temporarily(seed, "cuda" if torch.cuda.is_available() else "cpu"):
            np.random.seed(seed)
            random.seed(seed)
            yield
    finally:
        before.restore()


def set_seed(seed: int, device: torch.device | str) -> None:
    """Seed torch's CPU generator, and the device's generator if it is a GPU."""
    for each in _torch_generators(device):
        each.manual_seed(seed)


class _MpsGenerator:
    """A `torch.Generator`-like wrapper for Apple's GPU, for which PyTorch offers only functions."""

    def get_state(self) -> torch.Tensor:
        return torch.mps.get_rng_state()

    def set_state(self, state: torch.Tensor) -> None:
        torch.mps.set_rng_state(state)

    def manual_seed(self, seed: int) -> None:
        torch.mps.manual_seed(seed)


def _torch_generators(device: torch.device | str) -> list[torch.Generator | _MpsGenerator]:
    """Return the default CPU random generator, plus the device's own generator for CUDA or MPS."""
    device = torch.device(device)
    if device.type == "mps":
        return [torch.default_generator, _MpsGenerator()]
    if device.type != "cuda":
        return [torch.default_generator]
    torch.cuda.init()  # without it, there are no generators yet
    number = torch.cuda.current_device() if device.index is None else device.index
    return [torch.default_generator, torch.cuda.default_generators[number]]


@contextmanager
def seed_for_import(module: str) -> Iterator[None]:
    """Seed the generators while a module is imported, record their final states, and restore the previous ones."""
    before = RandomState()
    torch.default_generator.manual_seed(0)
    np.random.seed(0)
    random.seed(0)
    try:
        yield
        _after[module] = RandomState()
    finally:
        before.restore()


@contextmanager
def after_import(function: Any) -> Iterator[None]:
    """Within the context, set the generators to their states just after the function's module was imported."""
    held = _after.get(str(getattr(function, "__module__", "")))
    before = RandomState()
    if held is not None:
        held.restore()
    try:
        yield
    finally:
        if held is not None:
            before.restore()

"""The global random generators of torch, NumPy and Python, with states as tensors that workers can exchange."""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial
from math import isnan, nan
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor


class Generator(NamedTuple):
    """A global generator.

    Args:
        read: Returns its state, as a tensor in host memory whose shape never changes.
        seed: Takes a number below 2^32.
    """

    read: Callable[[], Tensor]
    write: Callable[[Tensor], None]
    seed: Callable[[int], object]


def _read_numpy() -> Tensor:
    state: Any = np.random.get_state(legacy=False)
    if state["bit_generator"] != "MT19937":  # a script that has replaced it keeps its own
        return torch.zeros(0, dtype=torch.float64, device="cpu")
    numbers = [*state["state"]["key"].tolist(), state["state"]["pos"], state["has_gauss"], state["gauss"]]
    return torch.tensor(numbers, dtype=torch.float64, device="cpu")


def _write_numpy(state: Tensor) -> None:
    if len(state):
        *key, position, has_gauss, gauss = state.tolist()
        np.random.set_state(("MT19937", np.array(key, dtype=np.uint32), int(position), int(has_gauss), gauss))


def _read_python() -> Tensor:
    _, words, gauss = random.getstate()
    return torch.tensor([*words, nan if gauss is None else gauss], dtype=torch.float64, device="cpu")


def _write_python(state: Tensor) -> None:
    *words, gauss = state.tolist()
    random.setstate((random.getstate()[0], tuple(map(int, words)), None if isnan(gauss) else gauss))


def get_gpu_generator(device: torch.device) -> Generator:
    """Return the generator of a GPU. For another device, its state is empty, since all workers must have one."""
    if device.type != "cuda":
        return Generator(lambda: torch.zeros(0, dtype=torch.uint8, device="cpu"), lambda _: None, lambda _: None)

    def seed(number: int) -> None:
        with torch.cuda.device(device):
            torch.cuda.manual_seed(number)

    return Generator(partial(torch.cuda.get_rng_state, device), partial(torch.cuda.set_rng_state, device=device), seed)


TORCH = Generator(torch.get_rng_state, torch.set_rng_state, lambda seed: torch.manual_seed(seed))
GENERATORS = (
    TORCH,
    Generator(_read_numpy, _write_numpy, np.random.seed),
    Generator(_read_python, _write_python, random.seed),
)

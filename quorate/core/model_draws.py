"""Seeds the random numbers that a model or a loss draws, in training and in evaluations.

"The others" are the global generators of NumPy and Python, besides torch's. Mixup usually draws from NumPy's, and
LayerDrop from Python's.
"""

from __future__ import annotations

import random
from collections.abc import Hashable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import numpy as np
import torch

from quorate.core.global_generators import Drawn, seed_temporarily
from quorate.core.prng import Rand


def _read_states() -> tuple[Any, Any]:
    return np.random.get_state(), random.getstate()


def _have_changed(before: tuple[Any, Any]) -> bool:
    of_numpy, of_python = _read_states()
    # NumPy's state is a name, an array, and some numbers.
    is_same = of_numpy[2:] == before[0][2:] and np.array_equal(of_numpy[1], before[0][1])
    return not is_same or of_python != before[1]


@contextmanager
def preserve_others() -> Iterator[Drawn]:
    """Restore both generators on exit, and yield a function that says whether they have been used."""
    before = _read_states()
    try:
        yield lambda: _have_changed(before)
    finally:
        np.random.set_state(before[0])
        random.setstate(before[1])


@contextmanager
def seed_others(seed: int) -> Iterator[None]:
    """Seed both generators within this context, and restore them on exit."""
    with preserve_others():
        np.random.seed(seed % 2**32)
        random.seed(seed)
        yield


def seed_evaluation(*names: str | int, device: torch.device | str = "cpu") -> AbstractContextManager[Drawn]:
    """Return a context in which torch's generators depend only on `names`, and which restores them on exit.

    A variational autoencoder draws even in evaluation mode. The run's seed is left out, so that equal weights get equal
    metrics in every run.
    """
    return seed_temporarily(Rand(0).fold("evaluation", *names).seed, device)


@contextmanager
def seed_part_evaluation(part: str | int, batch: int, device: torch.device | str) -> Iterator[None]:
    """Seed all global generators while a part of a split model evaluates a batch."""
    seed = Rand(0).fold("evaluation", "part", part, batch).seed
    with seed_temporarily(seed, device), seed_others(seed):
        yield


class PassSeeding:
    """Seeds the passes of a model.

    Saving and restoring the two generators takes about as long as a small model's pass. So they are seeded only for the
    first pass of each kind, and for later ones if that has drawn from them.
    """

    def __init__(self) -> None:
        self._draws_others: dict[Hashable, bool] = {}

    @contextmanager
    def seed(self, kind: Hashable, seed: int, device: torch.device | str) -> Iterator[Drawn]:
        """Seed the generators within this context, and yield a function that says whether any has been used.

        Args:
            kind: Equal for the passes that run the same code.
        """
        with seed_temporarily(seed, device) as has_drawn:
            if not self._draws_others.get(kind, True):
                yield has_drawn
                return
            with seed_others(seed):
                seeded = _read_states()
                yield lambda: has_drawn() or _have_changed(seeded)
                if kind not in self._draws_others:
                    self._draws_others[kind] = _have_changed(seeded)

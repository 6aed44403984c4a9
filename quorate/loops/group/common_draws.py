"""Gives optimizers equal random numbers while the workers average gradients, as stochastic rounding needs.

Equal gradients would otherwise make unequal steps, and nothing would bring the models together again.
"""

from __future__ import annotations

import zlib
from contextlib import ExitStack

import torch

from quorate.core.global_generators import _torch_generators, seed_temporarily
from quorate.loops.node.replicas import Replicas


class CommonDraws:
    """Seeds torch's generators during an optimizer's updates, until one has shown that it draws nothing."""

    def __init__(self, replicas: Replicas, device: torch.device) -> None:
        self._replicas = replicas
        self._device = device
        self._may_draw = True  # which is equal on all workers
        self._has_updated = False
        self._has_drawn = False
        self._seed: int | None = None
        self._before: int | None = None
        self._seeding = ExitStack()

    def _read_generators(self) -> int:
        return zlib.crc32(b"".join(each.get_state().numpy().tobytes() for each in _torch_generators(self._device)))

    def agree(self) -> None:
        """Choose the seed of the next update; all workers must call this."""
        self._seed = None
        if not self._may_draw:
            return
        own = [self._read_generators(), self._has_updated, self._has_drawn]
        states, have_updated, have_drawn = zip(*self._replicas.gather_numbers(own), strict=True)
        self._may_draw = any(have_drawn) or not any(have_updated)
        if self._may_draw and len(set(states)) > 1:
            self._seed = states[0]

    def expect_draws(self) -> None:
        """Seed all further updates, since the optimizer may draw only now and then; all workers must call this."""
        self._may_draw = True
        self._has_drawn = True

    def begin_update(self) -> None:
        """Seed the generators, if the workers have agreed on that."""
        self._seeding.close()
        if self._seed is not None:
            self._seeding.enter_context(seed_temporarily(self._seed, self._device))
        if self._seed is not None or not self._has_updated:
            self._before = self._read_generators()

    def end_update(self) -> None:
        """Give the script its own generators again."""
        if self._before is None:
            return
        self._has_updated = True
        self._has_drawn |= self._before != self._read_generators()
        self._seeding.close()
        if self._has_drawn and self._seed is not None:
            torch.rand(1, device="cpu")  # so that the next seed is another one
        self._before = None
        self._seed = None

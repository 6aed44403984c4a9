"""Gives a validation the same random numbers on all processes, where the training needs different ones.

That is so within a pass, and after a pass over steps. A script that validates on random batches would otherwise get
different results, and its ranks might decide differently. The validation lasts from `eval()` to `train()`, or to the
next iteration. But a script may shuffle its training data before that. So if a validation has drawn numbers after its
last forward pass, later ones end with that pass.
"""

from __future__ import annotations

import torch

from quorate.core.global_generators import RandomState
from quorate.core.prng import Rand
from quorate.loops.script.between_passes import BetweenPasses
from quorate.loops.script.clock import Clock


class ValidationDraws:
    """Seeds the global generators while the model is in evaluation mode.

    Args:
        seed: One that is equal on all processes.
    """

    def __init__(self, clock: Clock, between_passes: BetweenPasses, seed: int, device: torch.device) -> None:
        self._clock = clock
        self._between_passes = between_passes
        self._seed = seed
        self._device = device
        self._position: int | None = None
        self._made = 0
        self._validations = 0
        self._calls: int | None = None  # the forward passes of the present validation
        self._after_call: RandomState | None = None
        self._last_calls: dict[bool, int] = {}  # with which a validation ends, within a pass and after one

    def expect(self, position: int) -> None:
        """Note that the script comes to a position of the present pass; -1 stands for its end."""
        self._position = position
        self._made = self._clock.made
        self._validations = 0

    def begin_validation(self) -> None:
        """Seed the generators, if a validation is expected."""
        trains_on = not self._clock.is_running and self._clock.made > self._made  # in a loop without `split_work`
        if self._position is None or trains_on or self._between_passes.has_seeded:
            return
        # A function that sets the mode for each sample that it generates must not repeat its numbers.
        self._validations += 1
        rand = Rand(self._seed).fold("validation", self._clock.passes, self._position, self._validations)
        self._between_passes.seed_generators(rand.seed % (1 << 32))
        self._calls = 0
        self._after_call = None

    def note_call(self) -> None:
        """Note that a module has returned its output."""
        if self._calls is not None:
            self._calls += 1
            self._after_call = RandomState(self._device)
            if self._calls == self._last_calls.get(self._position == -1):
                self.end_validation()

    def end_validation(self) -> None:
        """Give the process its own random numbers back."""
        if self._calls and self._between_passes.has_seeded and self._after_call != RandomState(self._device):
            self._last_calls[self._position == -1] = self._calls
        if self._calls is not None:
            self._between_passes.restore_generators()
        self._calls = None

    def end(self) -> None:
        """Expect no further validation."""
        self.end_validation()
        self._position = None

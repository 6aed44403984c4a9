"""Gives a validation the same random numbers on all processes, where the training needs different ones.

That is so within a pass, and after a pass over steps. A script that validates on random batches would otherwise get
different results, and its ranks might decide differently. The validation lasts from `eval()` to `train()` or to a step.
"""

from __future__ import annotations

from quorate.core.prng import Rand
from quorate.loops.script._watched import WatchedScript


class ValidationDraws:
    """Seeds the global generators while the model is in evaluation mode, at the places where a validation may come.

    Args:
        seed: One that is equal on all processes.
    """

    def __init__(self, script: WatchedScript, seed: int) -> None:
        self._clock = script.clock
        self._between_passes = script.between_passes
        self._seed = seed
        self._position: int | None = None
        self._made = 0
        self._validations = 0

    def expect(self, position: int) -> None:
        """Note that the script comes to a position of the present pass at which it may validate."""
        self._position = position
        self._made = self._clock.made
        self._validations = 0

    def expect_after_pass(self) -> None:
        """Note that the script may validate from now until its next step."""
        self.expect(-1)

    def end(self) -> None:
        """Give the process its own random numbers back, and expect no further validation."""
        if self._position is not None:
            self._between_passes.restore_generators()
        self._position = None

    def note_mode(self, is_training: bool) -> None:
        """Begin or end a validation."""
        trains_on = not self._clock.is_running and self._clock.made > self._made  # in a loop without `split_work`
        if self._position is None or trains_on:
            return
        if is_training:
            self._between_passes.restore_generators()
        elif not self._between_passes.has_seeded:
            # A function that sets the mode for each sample that it generates must not repeat its numbers.
            self._validations += 1
            rand = Rand(self._seed).fold("validation", self._clock.passes, self._position, self._validations)
            self._between_passes.seed_generators(rand.seed % (1 << 32))

"""Predicts when a gradient is complete: a loop does not tell which `backward()` is the last one of a step."""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Sequence

from torch import Tensor


class BackwardForecast:
    """Counts how often each gradient is accumulated in a step, and expects the same of the next step.

    Nothing is predicted for a loop that replaces or clears gradients after its last backward pass. Its raw gradients
    may be private, and sending them would be in vain.
    """

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._parameters = parameters
        self._gradients: dict[int, weakref.ref[Tensor]] = {}  # as the backward passes of this step left them
        self._was_zeroed = False  # since the last backward pass
        self._counts = [0] * len(parameters)
        self._expected = [0] * len(parameters)
        self._arrivals = [0] * len(parameters)  # of each parameter's last gradient, counted in gradients
        self._clock = 0
        self._passes = 0
        self._expected_passes = 0
        self._equal_steps = 0  # in a row, with the same number of backward passes
        self._needed_steps = 2

    @property
    def is_reliable(self) -> bool:
        """Whether enough steps in a row have had the same number of backward passes."""
        return self._equal_steps >= self._needed_steps

    def end_pass(self) -> bool:
        """Note the end of a backward pass, or of one within it; return whether the last step had no further one."""
        self._passes += 1
        return self._passes == self._expected_passes

    def count(self, position: int) -> None:
        """Note that a backward pass has added to a parameter's gradient."""
        gradient = self._parameters[position].grad
        if gradient is not None:
            self._gradients[position] = weakref.ref(gradient)
        self._was_zeroed = False
        self._counts[position] += 1
        self._clock += 1
        self._arrivals[position] = self._clock

    def note_zeroing(self) -> None:
        """Note that the loop sets a gradient to zero."""
        self._was_zeroed = True

    def _has_replaced_gradient(self) -> bool:
        for position, reference in self._gradients.items():
            gradient = self._parameters[position].grad
            if gradient is None or gradient is not reference():
                return True
        return False

    def are_complete(self, positions: Iterable[int]) -> bool:
        """Return whether no further gradient is expected for these parameters in this step."""
        return all(self._counts[each] >= self._expected[each] for each in positions)

    def find_completion(self, positions: Iterable[int]) -> float:
        """Return after which fraction of this step's gradients those of some parameters were complete."""
        return max((self._arrivals[each] for each in positions), default=0) / max(1, self._clock)

    def list_places(self) -> list[int]:
        """Return each parameter's place in the order of their last gradients; those without any come last."""
        backwards = range(len(self._arrivals))[::-1]
        order = sorted(backwards, key=lambda each: self._arrivals[each] or self._clock + 1)
        return sorted(range(len(order)), key=order.__getitem__)

    def end_step(self, was_wrong: bool) -> None:
        """Learn from a step. Each wrong prediction makes the next one wait much longer, so that few are wrong."""
        if max(self._counts) == max(self._expected):
            self._equal_steps += 1
            self._expected = [max(pair) for pair in zip(self._counts, self._expected, strict=True)]
        else:
            self._equal_steps = 1
            self._expected = self._counts
        if was_wrong or self._was_zeroed or self._has_replaced_gradient():
            self._equal_steps = 0
        if was_wrong:
            self._needed_steps *= 4
        self._expected_passes = self._passes
        self._passes = 0
        self._gradients.clear()
        self._counts = [0] * len(self._counts)
        self._arrivals = [0] * len(self._counts)
        self._clock = 0

"""Follows a script that divides its summed gradients at the end of a step, as by `parameter.grad /= tokens`.

A constant divisor needs nothing. But a count of the step's tokens or micro-batches shrinks with a worker's share, and
so makes up for the missing micro-batches by itself. The first divided step shows which of the two it is.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import isclose

from quorate.loops.step.gradients import Gradients
from quorate.loops.work.turns import Turn


class OwnDivisor:
    """An optimizer is given by its number."""

    def __init__(self) -> None:
        self._whole: dict[int, float] = {}  # the factors of a step with all micro-batches
        self._is_count: dict[int, bool] = {}
        self._seen: set[int] = set()  # in the present step

    @property
    def exists(self) -> bool:
        """Whether the script has been seen to scale its gradients."""
        return bool(self._whole)

    def begin_step(self) -> None:
        """Expect new factors."""
        self._seen.clear()

    def note_whole(self, number: int, read_factor: Callable[[], float]) -> None:
        """Note a factor in a step that is not divided."""
        if number not in self._seen:
            self._seen.add(number)
            self._whole[number] = read_factor()

    def correct(
        self, number: int, read_factor: Callable[[], float], turns: Sequence[Turn], is_fewer: bool, gradients: Gradients
    ) -> None:
        """Take the scale of the backward passes out of the gradients, if the script's factor replaces it.

        Args:
            turns: Those of the divided step.
            is_fewer: Whether they are fewer than its micro-batches.
        """
        if number in self._seen or number not in self._whole:
            return
        self._seen.add(number)
        factor = read_factor()
        if is_fewer and number not in self._is_count:
            self._is_count[number] = not isclose(factor, self._whole[number], rel_tol=1e-6)
        if not self._is_count.get(number) or not factor:
            return
        scales = [each.scale for each in turns if each.scale]
        if scales:
            gradients.reads[number].multiply(1 / scales[0])
        gradients.whole_divisors[number] = 1 / (self._whole[number] or factor)
        gradients.divisors[number] = (1 / factor, len(scales) / len(turns) / factor)

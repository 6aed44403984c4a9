"""Follows a script that divides its summed gradients at the end of a step, as by `parameter.grad /= tokens`.

A worker's count has its own batches, each as often as it repeats it. If all repeat them equally often, the mean of the
workers' counts is one machine's count, and that mean replaces them. A constant divisor is its own mean.
"""

from __future__ import annotations

from collections.abc import Callable

from quorate.loops.step.gradients import Gradients


class OwnDivisor:
    """An optimizer is given by its number."""

    def __init__(self, gradients: Gradients) -> None:
        self._gradients = gradients
        self._sum = 0.0
        self._steps = 0
        self.exists = False
        """Whether the script has been seen to scale its gradients."""
        self.present: dict[int, float] = {}
        """The divisors of the present step."""

    def begin_step(self) -> None:
        """Expect new divisors."""
        self.present = {}
        self._gradients.divisors.clear()

    def note_scaling(self, number: int, read_factor: Callable[[], float], is_divided: bool) -> None:
        """Note that the script multiplies a gradient; the first factor of a step stands for all."""
        self.exists = True
        if number in self.present or not (factor := read_factor()):
            return
        self.present[number] = 1 / factor
        self._gradients.whole_divisors.setdefault(number, 1 / factor)
        if is_divided:
            self._gradients.divisors[number] = (1 / factor, self._gradients.coverage / factor)

    def note_denominator(self, count: float) -> None:
        """Note the count by which a framework divides the losses of this step, as this worker has estimated it."""
        gradients = self._gradients
        self._sum += count
        self._steps += 1
        for number in range(len(gradients.reads)):
            gradients.divisors[number] = (count, gradients.coverage * count)
            gradients.whole_divisors[number] = self._sum / self._steps

"""Step decay: the learning rate is multiplied by a factor at given steps.

Source: Goyal et al., "Accurate, large minibatch SGD: training ImageNet in 1 hour", arXiv 1706.02677, 2017, section 5.1:
a tenth at each of three epochs.
"""

from __future__ import annotations

from itertools import pairwise

from quorate.core.errors import RecipeError


def steps(step: int, size: int, *, at: list[int], factor: float = 0.1) -> float:
    """Return the learning-rate factor of a step: `factor` to the power of the number of milestones reached.

    Args:
        step: the current step, from 0.
        size: the number of workers; unused.
        at: the steps from which the learning rate is reduced, ascending.
        factor: the positive factor by which the learning rate is multiplied at each of these steps.

    Raises:
        RecipeError: if `at` does not ascend, or the factor is not positive.
    """
    if any(second <= first for first, second in pairwise(at)):
        raise RecipeError(f"`at` holds steps in ascending order; got {at}", "at = [200, 300]")
    if not factor > 0:
        raise RecipeError(f"`factor` must be positive; got {factor}", "factor = 0.1")
    return factor ** sum(step >= each for each in at)


EXAMPLES = ({"at": [3, 7]}, {"at": [], "factor": 0.5})

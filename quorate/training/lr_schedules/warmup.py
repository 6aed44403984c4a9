"""Gradual warm-up to a learning rate that is scaled to the number of workers.

With n workers and an unchanged batch on each, the total batch is n times as large. Linear scaling makes the learning
rate n times as large, too; square-root scaling keeps the variance of a step.

Source: Goyal et al., "Accurate, large minibatch SGD: training ImageNet in 1 hour", arXiv 1706.02677, 2017, sections 2.1
and 2.2; for the square root, Krizhevsky, "One weird trick for parallelizing convolutional neural networks", arXiv
1404.5997, 2014, section 5, and Hoffer, Hubara and Soudry, "Train longer, generalize better", NeurIPS 2017, section 4.
"""

from __future__ import annotations

import math
from typing import Literal

from quorate.core.errors import RecipeError


def warmup(
    step: int, size: int, *, steps: int, scale: Literal["linear", "sqrt", "none"] = "linear", start: float = 1.0
) -> float:
    """Return the learning-rate factor of a step: a linear rise from `start` to the scaled peak, then constant.

    Args:
        step: the current step, from 0.
        size: the number of workers.
        steps: the length of the warm-up; 0 for none.
        scale: the factor at the peak: "linear": the number of workers; "sqrt": its square root; "none": 1.
        start: the factor at step 0; 1 is the learning rate of a single worker, as in the paper.

    Raises:
        RecipeError: if steps or start is negative.
    """
    if steps < 0:
        raise RecipeError(f"`steps` is the length of the warm-up, at least 0; got {steps}", "steps = 100")
    if start < 0:
        raise RecipeError(f"`start` is a factor, at least 0; got {start}", "start = 1.0")
    peak = {"linear": float(size), "sqrt": math.sqrt(size), "none": 1.0}[scale]
    return peak if step >= steps else start + (peak - start) * step / steps


EXAMPLES = ({"steps": 5}, {"steps": 0, "scale": "sqrt"}, {"steps": 4, "scale": "none", "start": 0.0})

"""The bases of splines.

Sources: Harrell, "Regression modeling strategies", 2015, section 2.4.5. De Boor, "A practical guide to splines", 1978.
"""

from __future__ import annotations

import math
from itertools import pairwise

import torch
from torch import Tensor

from quorate.tasks._formula.terms import Spline


def compute_basis(spline: Spline, x: Tensor) -> Tensor:
    """Return the columns (n, width) of values (n,), as R's `bs` or the `rcs` of its package rms has them."""
    compute = _compute_restricted if spline.kind == "rcs" else _compute_b_splines
    return torch.stack(compute(spline, x), dim=1)


def _compute_restricted(spline: Spline, x: Tensor) -> list[Tensor]:
    *inner, before_last, last = spline.knots

    def cube(knot: float) -> Tensor:
        return (x - knot).clamp(min=0) ** 3 / (last - inner[0]) ** 2

    columns = [x]
    for knot in inner:
        tail = cube(last) * (before_last - knot) - cube(before_last) * (last - knot)
        columns.append(cube(knot) + tail / (last - before_last))
    return columns


def _compute_b_splines(spline: Spline, x: Tensor) -> list[Tensor]:
    """Apply the recursion of Cox and de Boor. Beyond the bounds, the outer polynomials continue."""
    knots = [*[spline.knots[0]] * spline.degree, *spline.knots, *[spline.knots[-1]] * spline.degree]
    padding = [torch.zeros_like(x)] * spline.degree
    intervals = pairwise([-math.inf, *spline.knots[1:-1], math.inf])
    columns = [*padding, *(((x >= low) & (x < high)).double() for low, high in intervals), *padding]
    for degree in range(1, spline.degree + 1):
        ramps = [(x - low) / (high - low or 1.0) for low, high in zip(knots, knots[degree:], strict=False)]
        columns = [ramps[i] * columns[i] + (1 - ramps[i + 1]) * columns[i + 1] for i in range(len(columns) - 1)]
    return columns[1:]


def list_supports(spline: Spline) -> list[tuple[float, float]]:
    """Return the open ranges outside of which some combination of the columns and a constant is 0."""
    if spline.kind == "rcs":
        knots, repeats = spline.knots, 2
    else:
        knots, repeats = spline.knots[1:-1], spline.degree + 1
    edges = [*[-math.inf] * repeats, *knots, *[math.inf] * repeats]
    return list(zip(edges, edges[spline.degree + 1 :], strict=False))

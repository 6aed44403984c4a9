"""The bases of splines, polynomials and cuts.

Sources: Harrell, "Regression modeling strategies", 2015, section 2.4.5. De Boor, "A practical guide to splines", 1978.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import pairwise

import torch
from torch import Tensor

from quorate.tasks.formula.terms import Spline


def compute_basis(spline: Spline, x: Tensor) -> Tensor:
    """Return the columns (n, width) of values (n,), as R has them; `rcs` is that of its package rms."""
    if spline.is_cut:
        return mark_intervals(spline, x)[:, 1:]
    if spline.kind == "poly":
        return torch.stack([x**power for power in range(1, spline.degree + 1)], dim=1)
    compute = _compute_restricted if spline.kind == "rcs" else _compute_b_splines
    return torch.stack(compute(spline, x), dim=1)


def mark_intervals(cut: Spline, x: Tensor) -> Tensor:
    """Return the indicators (n, intervals) of values (n,); NaN for a value outside of all intervals."""
    breaks = torch.tensor(cut.knots, dtype=torch.float64)
    indicators = ((x[:, None] > breaks[:-1]) & (x[:, None] <= breaks[1:])).double()
    return indicators / indicators.sum(dim=1, keepdim=True)


def _compute_restricted(spline: Spline, x: Tensor) -> list[Tensor]:
    *inner, before_last, last = _to_tensors(spline.knots)

    def cube(knot: Tensor) -> Tensor:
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
    intervals = pairwise(_to_tensors([-math.inf, *spline.knots[1:-1], math.inf]))
    columns = [*padding, *(((x >= low) & (x < high)).double() for low, high in intervals), *padding]
    for degree in range(1, spline.degree + 1):
        spans = [_to_tensors([low, high - low or 1.0]) for low, high in zip(knots, knots[degree:], strict=False)]
        ramps = [(x - low) / length for low, length in spans]
        columns = [ramps[i] * columns[i] + (1 - ramps[i + 1]) * columns[i + 1] for i in range(len(columns) - 1)]
    return columns[1:]


def _to_tensors(numbers: Sequence[float]) -> list[Tensor]:
    """Return constants (1,) in float64. The exporter of ONNX would round Python's numbers to float32."""
    return [torch.tensor([each], dtype=torch.float64) for each in numbers]


def list_supports(spline: Spline) -> list[tuple[float, float]]:
    """Return the open ranges outside of which some combination of the columns and a constant is 0."""
    if spline.kind == "rcs":
        knots, repeats = spline.knots, 2
    else:
        knots, repeats = spline.knots[1:-1], spline.degree + 1
    edges = [*[-math.inf] * repeats, *knots, *[math.inf] * repeats]
    return list(zip(edges, edges[spline.degree + 1 :], strict=False))

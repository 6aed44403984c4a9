"""Typical sizes of a formula's columns, from those of the predictors. They only serve numerical conditioning."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

import numpy as np
import torch

from quorate.tasks.formula.matrix import Matrix, Part
from quorate.tasks.formula.terms import COMPARISONS, Atom
from quorate.tasks.records import Variable

_PROBES = np.array([-1.0, -0.5, -0.1, 0.0, 0.1, 0.5, 1.0])  # in scales from the center


def estimate_scale(atom: Atom, variables: Mapping[str, Variable]) -> tuple[float, float]:
    """Return the center and the spread of an atom's values."""
    if atom.expression.operation in COMPARISONS or (atom.spline is not None and atom.spline.kind in ("bs", "cut")):
        return 0.0, 1.0
    columns = {}
    for shift, name in enumerate(atom.expression.columns):
        columns[name] = torch.tensor(variables[name].center + variables[name].scale * np.roll(_PROBES, 2 * shift))
    values = atom.expression.compute(columns).numpy()
    values = values[np.abs(values) < 1e30]
    if not len(values):
        return 0.0, 1.0
    low, center, high = np.quantile(values, [0.25, 0.5, 0.75]).tolist()
    return center, high - low or abs(center) or 1.0


def estimate_product_scale(matrix: Matrix, parts: Sequence[Part]) -> tuple[float, float]:
    """Return the center and the spread of a product of parts."""
    variables = {name: matrix.predictors[index] for name, index in matrix.indices.items()}
    found = []
    for part in parts:
        center, scale = (0.0, 1.0) if part.factor >= 0 else estimate_scale(part.atom, variables)
        if part.place and part.atom.spline is not None and part.atom.spline.kind == "poly":
            power = part.place + 1
            found.append((center**power, scale * power * math.hypot(center, scale) ** part.place))
            continue
        found.append((0.0 if part.place else center, scale))  # only a spline's first column is the value itself
    if len(found) == 1:
        return found[0]
    return 0.0, math.prod(math.hypot(*each) for each in found)

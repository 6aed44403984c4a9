"""The columns of a formula's terms, with one for every category. A regression leaves out those of references."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import cached_property
from itertools import product
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from quorate.core.errors import DataError, RecipeError
from quorate.tasks.columns import ByName
from quorate.tasks.formula.parsing import MAX_TERMS
from quorate.tasks.formula.splines import compute_basis
from quorate.tasks.formula.terms import Atom, Formula, name_term
from quorate.tasks.records import Floats, Variable

_MAX_COLUMNS = 10 * MAX_TERMS


class Part(NamedTuple):
    """One column of an atom.

    Args:
        place: The index of its category, or of its basis function.
        factor: The index of its predictor, if that has categories; otherwise -1.
        is_contrast: Whether its categories are compared with a reference. As in R, that is so if an earlier term has
            all other atoms of this one.
    """

    atom: Atom
    place: int
    factor: int
    is_contrast: bool


class Matrix:
    """A formula with the predictors that it reads.

    Raises:
        QuorateError: If a column has no use, or there are too many terms.
    """

    def __init__(self, formula: Formula, predictors: Sequence[Variable]) -> None:
        self.formula = formula
        self.predictors = predictors
        known = ByName({each.name: index for index, each in enumerate(predictors)})
        for name in formula.columns:
            if not known.has(name):
                raise DataError(f"`formula` has `{name}`, which has a single value, or none", "leave it out")
        self.indices = {name: known[name] for name in formula.columns}
        for atom in formula.atoms:
            if atom.role == "category" and self.find_factor(atom) < 0:
                raise DataError(f"C() needs codes or categories, which `{atom.column}` does not hold", "leave out C()")
            is_computed = not atom.column or atom.role == "offset"
            if is_computed and any(predictors[index].categories for index in self.list_predictors([atom])):
                raise DataError(f"`{atom.label}` in `formula` needs numbers, not categories", "write the column alone")
        widths = {name_term(term): math.prod(map(self._count_columns, term)) for term in formula.terms}
        if sum(widths.values()) > _MAX_COLUMNS:
            largest = max(widths, key=widths.__getitem__)
            raise RecipeError(
                f"`formula` has too many terms: at most {MAX_TERMS} are possible", f"leave out `{largest}`"
            )

    def list_predictors(self, atoms: Sequence[Atom]) -> list[int]:
        """Return the indices of the predictors that some atoms read."""
        return sorted({self.indices[name] for atom in atoms for name in atom.expression.columns})

    def find_factor(self, atom: Atom) -> int:
        """Return the index of an atom's predictor if it has categories; otherwise -1."""
        index = self.indices.get(atom.column, -1)
        return index if index >= 0 and self.predictors[index].categories else -1

    def _count_columns(self, atom: Atom) -> int:
        if atom.spline is not None:
            return atom.spline.width
        factor = self.find_factor(atom)
        return 1 if factor < 0 else len(self.predictors[factor].categories) + 1

    @cached_property
    def products(self) -> list[tuple[Part, ...]]:
        """The parts whose product each column is."""
        earlier = [set[Atom]()]
        found = list[tuple[Part, ...]]()
        for term in self.formula.terms:
            choices = []
            for atom in term:
                factor = self.find_factor(atom)
                is_contrast = factor >= 0 and any(set(term) - {atom} <= each for each in earlier)
                choices.append([Part(atom, place, factor, is_contrast) for place in range(self._count_columns(atom))])
            found += product(*choices)
            earlier.append(set(term))
        return found

    def read_columns(self, values: Floats) -> dict[str, Tensor]:
        """Return the columns of records (n, p): numbers (n,), or indicators (n, levels), with NaN if missing."""
        columns = {}
        for name, index in self.indices.items():
            own = values[:, index]
            levels = len(self.predictors[index].categories)
            if levels:
                own = (own[:, None] == np.arange(levels + 1)) + 0 * own[:, None]
            columns[name] = torch.tensor(own)
        return columns

    def compute(self, columns: Mapping[str, Tensor]) -> Tensor:
        """Return the columns (n, len(products)) of all terms."""
        return torch.cat([compute_term(term, columns) for term in self.formula.terms], dim=1)


def compute_term(term: Sequence[Atom], columns: Mapping[str, Tensor]) -> Tensor:
    """Return the columns (n, k) of one term; those of its last atom vary fastest."""
    values = term[-1].expression.compute(columns)
    if term[-1].spline is not None:
        values = compute_basis(term[-1].spline, values)
    elif values.dim() == 1:
        values = values[:, None]
    if len(term) == 1:
        return values
    return (compute_term(term[:-1], columns)[:, :, None] * values[:, None, :]).flatten(1)

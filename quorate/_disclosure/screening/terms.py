"""The cells of a formula's functions and interactions, to which a regression's sums can be reduced.

These are tested like the cells of predictors. A formula states a chosen model, so a term that fails is refused.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import reduce
from itertools import product

import numpy as np
from torch import Tensor

from quorate._disclosure.screening.cells import choose_basis, mark_numbers
from quorate._disclosure.screening.recoding import Recoding
from quorate.statistics.suppression import Mask
from quorate.tasks._formula.matrix import Matrix, compute_term
from quorate.tasks._formula.splines import list_supports
from quorate.tasks._formula.terms import Atom, Expression, is_plain, name_term
from quorate.tasks.records import Floats, Records


class TermCells:
    """The cells of all terms that are more than a column.

    Attributes:
        predictors: The indices of the predictors that the formula reads.
        names: The name of each cell's term.
        is_smooth: Whether each cell is a range of a spline, whose coefficients give back no count.
    """

    def __init__(self, matrix: Matrix) -> None:
        self._matrix = matrix
        self.predictors = list(matrix.indices.values())
        formula = matrix.formula
        self._terms = [term for term in (*formula.terms, *zip(formula.offsets)) if not is_plain(term)]
        self._crossings = {term: name_term(term) for term in self._terms}
        for atom in formula.atoms:  # `I(a * b)` is an interaction, too
            columns = [Atom(name, Expression("column", column=name)) for name in atom.expression.columns]
            for later, second in enumerate(columns):
                for first in columns[:later]:
                    self._crossings.setdefault((first, second), atom.label)
        self._cells = [(term, places) for term in self._crossings for places in product(*map(self._list_places, term))]
        self.names = [self._crossings[term] for term, _ in self._cells]
        self.is_smooth = np.array([any(atom.spline for atom in term) for term, _ in self._cells], dtype=bool)

    def _list_places(self, atom: Atom) -> range:
        if atom.spline is not None:
            return range(len(list_supports(atom.spline)))
        factor = self._matrix.find_factor(atom)
        return range(2 if factor < 0 else len(self._matrix.predictors[factor].categories) + 1)

    def list_levels(self, cell: int) -> list[tuple[int, int]]:
        """Return the predictor and the level of each category that is part of a cell."""
        term, places = self._cells[cell]
        levels = zip(map(self._matrix.find_factor, term), places, strict=True)
        return [(factor, place) for factor, place in levels if factor >= 0]

    def find_used(self, recoding: Recoding) -> Mask:
        """Return whether the study has sums for each cell, beyond those of single predictors."""
        is_used = []
        for term, places in self._cells:
            levels = zip(map(self._matrix.find_factor, term), places, strict=True)
            is_kept = all(factor < 0 or place in recoding.levels[factor] for factor, place in levels)
            varies = not all(map(recoding.is_dropped, self._matrix.list_predictors(term)))
            is_used.append(is_kept and varies)
        return np.array(is_used, dtype=bool)

    def mark(self, records: Records, study: Records, table: Records, recoding: Recoding) -> Mask:
        """Return the cells (n, cells) of each row; see `mark_cells`."""
        own, of_study, of_table = (self._matrix.read_columns(each.values) for each in (records, study, table))

        def mark_atom(atom: Atom) -> Mask:
            values = _compute(atom, own)
            if values.ndim == 2:
                return np.asarray(values == 1)
            if all(map(recoding.is_dropped, self._matrix.list_predictors([atom]))):
                return np.ones((len(records), len(self._list_places(atom))), dtype=bool)
            if atom.spline is not None:
                return np.column_stack([(values > low) & (values < high) for low, high in list_supports(atom.spline)])
            return mark_numbers(values, choose_basis(_compute(atom, of_study), _compute(atom, of_table)))

        blocks = [reduce(_cross, map(mark_atom, term)) for term in self._crossings]
        return np.hstack([np.empty((len(records), 0), dtype=bool), *blocks])

    def build_columns(self, records: Records) -> list[Floats]:
        """Return the columns (n, k) of each term; NaN where a value is missing."""
        columns = self._matrix.read_columns(records.values)
        return [compute_term(term, columns).numpy() for term in self._terms]


def _compute(atom: Atom, columns: Mapping[str, Tensor]) -> Floats:
    return atom.expression.compute(columns).numpy()


def _cross(first: Mask, second: Mask) -> Mask:
    return np.asarray(first[:, :, None] & second[:, None, :]).reshape(len(first), first.shape[1] * second.shape[1])

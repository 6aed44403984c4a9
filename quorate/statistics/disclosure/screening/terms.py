"""The cells of a formula's functions and interactions, to which a regression's sums can be reduced.

These are tested like the cells of predictors. A formula states a chosen model, so a term that fails is refused.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import reduce
from itertools import combinations, product

import numpy as np
from torch import Tensor

from quorate.statistics.disclosure.answers.cells import choose_basis, mark_numbers
from quorate.statistics.disclosure.screening.ranges import Term, list_knot_ranges, list_threshold_ranges
from quorate.statistics.inputs.recoding import Recoding
from quorate.statistics.suppression import Mask
from quorate.tasks.formula.matrix import Matrix, compute_term
from quorate.tasks.formula.splines import list_supports, mark_intervals
from quorate.tasks.formula.terms import Atom, Expression, is_plain, name_term, split_product
from quorate.tasks.records import Floats, Records

RANGES = "term_ranges"
CROSSED_RANGES = "term_ranges_crossed"


class Cells:
    """The cells of some products of atoms.

    Args:
        crossings: The name of each product.

    Attributes:
        names: The name of each cell's term.
        is_smooth: Whether each cell is a range of a spline, whose coefficients give back no count.
    """

    def __init__(self, matrix: Matrix, crossings: Mapping[Term, str]) -> None:
        self._matrix = matrix
        self._crossings = crossings
        self._cells = [(term, places) for term in self._crossings for places in product(*map(self._list_places, term))]
        self.names = [self._crossings[term] for term, _ in self._cells]
        self.is_smooth = np.array([any(map(_is_smooth, term)) for term, _ in self._cells], dtype=bool)

    def _list_places(self, atom: Atom) -> range:
        if atom.spline is not None and atom.spline.is_cut:
            return range(len(atom.spline.knots) - 1)
        if atom.spline is not None and _is_smooth(atom):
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
            if atom.spline is not None and atom.spline.is_cut:
                return np.asarray(mark_intervals(atom.spline, atom.expression.compute(own)).numpy() == 1)
            if atom.spline is not None and _is_smooth(atom):
                return np.column_stack([(values > low) & (values < high) for low, high in list_supports(atom.spline)])
            return mark_numbers(values, choose_basis(_compute(atom, of_study), _compute(atom, of_table)))

        blocks = [reduce(_cross, map(mark_atom, term)) for term in self._crossings]
        return np.hstack([np.empty((len(records), 0), dtype=bool), *blocks])


class TermCells(Cells):
    """The cells of all terms that are more than a column, and of the ranges between their thresholds.

    Attributes:
        predictors: The indices of the predictors that the formula reads.
        ranges: The ranges next to knots, by the name of their test: alone, and within a spline's interactions. They are
            not divided further, by outcome, site or fold, as few splines would pass that.
    """

    def __init__(self, matrix: Matrix) -> None:
        self.predictors = list(matrix.indices.values())
        formula = matrix.formula
        self._terms = [term for term in (*formula.terms, *zip(formula.offsets)) if not is_plain(term)]
        crossings = {term: name_term(term) for term in (*self._terms, *list_threshold_ranges(self._terms))}
        for atom in formula.atoms:  # `I(a * b)` is an interaction, too
            columns = [Atom(name, Expression("column", column=name)) for name in atom.expression.columns]
            for later, second in enumerate(columns):
                for first in columns[:later]:
                    crossings.setdefault((first, second), atom.label)
            for first, second in combinations(split_product([atom]), 2):
                if first.expression.columns != second.expression.columns:
                    crossings.setdefault((first, second), atom.label)
                else:
                    crossings |= {(each,): atom.label for each in (first, second) if not each.column}
        super().__init__(matrix, crossings)
        ranges = dict[str, dict[Term, str]]()
        for term in list_knot_ranges(self._terms):
            ranges.setdefault(RANGES if len(term) == 1 else CROSSED_RANGES, {})[term] = name_term(term)
        self.ranges = {test: Cells(matrix, each) for test, each in ranges.items()}

    def list_crossed_predictors(self) -> list[list[int]]:
        """Return the predictors of each term of `build_columns` that multiplies unchanged columns; [] for others."""
        return [self._matrix.list_predictors(term) if all(atom.column for atom in term) else [] for term in self._terms]

    def build_columns(self, records: Records) -> list[Floats]:
        """Return the columns (n, k) of each term, and of its factors; NaN where a value is missing.

        The decimals of the sums of `I((a - 0.001) * log(b))` can also give those of `log(b)`.
        """
        columns = self._matrix.read_columns(records.values)
        factors = [(each,) for term in self._terms for each in split_product(term) if not each.column]
        return [compute_term(term, columns).numpy() for term in dict.fromkeys([*self._terms, *factors])]


def _is_smooth(atom: Atom) -> bool:
    return atom.spline is not None and atom.spline.kind in ("rcs", "bs")


def _compute(atom: Atom, columns: Mapping[str, Tensor]) -> Floats:
    return atom.expression.compute(columns).numpy()


def _cross(first: Mask, second: Mask) -> Mask:
    return np.asarray(first[:, :, None] & second[:, None, :]).reshape(len(first), first.shape[1] * second.shape[1])

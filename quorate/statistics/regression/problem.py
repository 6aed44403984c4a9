"""What the server concludes from the moments of a model's rows: which terms can be estimated, and where to start."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal, NamedTuple

import numpy as np

from quorate.statistics.inputs.design import Design, Factor
from quorate.tasks.records import Floats, Integers

_REDUNDANT = 1e-10
"""The share of a column's sum of squares that earlier columns must leave unexplained; sums have about 16 digits."""


class Redundancy(NamedTuple):
    """Why a term is left out of a model.

    Args:
        others: The terms of which it is a linear combination.
    """

    reason: Literal["empty", "reference", "constant", "constant within sites", "aliased"]
    others: tuple[int, ...] = ()


@dataclass(frozen=True)
class Problem:
    """The maximisation of one model's penalised likelihood; k of the design's d terms are estimated.

    Args:
        products: The sums (d + 1, d + 1) of the products of all terms and the outcome.
        columns: The indices (k,) of the estimated terms.
        left_out: The other terms, apart from the intercept of Cox regression.
        collinear: The terms that would be left out without the penalty.
        penalty: The second derivative (k,) of the ridge penalty.
        whitening: A matrix W (k, k) for which W M W' = I, where M holds the products of the estimated terms.
        inflation: The variance inflation factor (k,) of each estimated term.
        weight: The information in a typical row.
        start: The first coefficients (k,).
    """

    design: Design
    products: Floats
    columns: Integers
    left_out: Mapping[int, Redundancy]
    collinear: Mapping[int, Redundancy]
    penalty: Floats
    whitening: Floats
    inflation: Floats
    weight: float
    start: Floats

    @property
    def rows(self) -> int:
        """The number of rows."""
        return round(float(self.products[0, 0]))

    def expand(self, coefficients: Floats) -> Floats:
        """Return the coefficients (d,) of all terms, with 0 for those that are not estimated."""
        full = np.zeros(self.design.width)
        full[self.columns] = coefficients
        return full


def count_levels(products: Floats, factor: Factor) -> dict[int, tuple[int, float]]:
    """Return the number of rows and the sum of the outcome, for each level of a factor that has rows."""
    sums = {level: products[column, [0, -1]] for level, column in factor.columns.items()}
    sums[factor.reference] = products[0, [0, -1]] - sum(sums.values())
    return {level: (round(rows), float(total)) for level, (rows, total) in sorted(sums.items()) if rows > 0.5}


def _find_reference(design: Design, products: Floats, factor: Factor) -> int:
    """Return the level with which the chosen reference is counted; if that has no rows, the first one that has."""
    levels = count_levels(products, factor)
    host = design.find_merged_level(factor.predictor, factor.reference)
    return host if host in levels else min(levels)


def find_obstacle(design: Design, products: Floats) -> str:
    """Return why no model can be fitted to rows with these products; "" if one can."""
    rows, total = round(products[0, 0]), products[0, -1]
    if not rows:
        return "no row is complete"
    if design.family == "poisson" and total < 1e-9:
        return "the count is 0 in all complete rows"
    if design.family in ("logistic", "cox") and total < 0.5:
        return "no complete row has the event"
    return "all complete rows have the event" if design.family == "logistic" and total > rows - 0.5 else ""


def pose_problem(design: Design, products: Floats, start_products: Floats) -> Problem:
    """Build the optimisation problem of a model for which `find_obstacle` has found nothing.

    Args:
        products: The `products` (d + 1, d + 1) of `quorate.statistics.regression.site_sums.Moments`.
        start_products: The `start` sums of `Moments`, or `products` if it has none.
    """
    rows, family = products[0, 0], design.family
    mean = products[0, -1] / rows
    weight = {"linear": 1.0, "logistic": mean * (1 - mean)}.get(family, mean)
    squares = np.diag(products)[:-1]
    variances = np.maximum(squares / rows - (products[0, :-1] / rows) ** 2, 0.0)
    is_penalised = np.array([term.kind in ("number", "category", "formula") for term in design.terms])
    penalty = design.settings.ridge * variances * is_penalised
    gram = (start_products if family == "cox" else products)[:-1, :-1]

    left_out = _find_constant_terms(design, products, gram)
    candidates = [column for column in range(int(family == "cox"), design.width) if column not in left_out]
    metric = gram + np.diag(penalty / weight)
    collinear = _find_aliased_terms(gram, squares, candidates)
    left_out |= _find_aliased_terms(metric, squares, candidates) if design.settings.ridge else collinear
    columns = np.array([column for column in candidates if column not in left_out], dtype=np.int64)
    whitening = np.linalg.inv(np.linalg.cholesky(metric[np.ix_(columns, columns)]))
    spread = np.diag(gram) if family == "cox" else variances * rows
    inflation = np.maximum((whitening**2).sum(axis=0) * spread[columns], 1.0)

    if family == "cox":
        start = np.zeros(len(columns))
    elif family == "poisson":
        system = start_products[np.ix_(columns, columns)] + np.diag(penalty[columns])
        start = whitening.T @ np.linalg.solve(whitening @ system @ whitening.T, whitening @ start_products[columns, -1])
    else:
        start = whitening.T @ (whitening @ products[columns, -1])
    return Problem(
        design, products, columns, left_out, collinear, penalty[columns], whitening, inflation, weight, start
    )


def _find_constant_terms(design: Design, products: Floats, gram: Floats) -> dict[int, Redundancy]:
    """Return the terms that have one value, and those that replace a reference category without rows."""
    found, rows = dict[int, Redundancy](), products[0, 0]
    replacements = set[tuple[int, int]]()
    for factor in design.factors:
        levels = count_levels(products, factor)
        found |= {column: Redundancy("empty") for level, column in factor.columns.items() if level not in levels}
        if factor.reference not in levels:
            reference = _find_reference(design, products, factor)
            found[factor.columns[reference]] = Redundancy("reference")
            replacements.add((factor.predictor, reference))
    for column in range(1, design.width):
        squares = products[column, column]
        parts = design._get_parts(column)
        if any(part.is_contrast and (part.factor, part.place) in replacements for part in parts):
            found[column] = Redundancy("reference")
        elif not squares and any(part.factor >= 0 for part in parts):
            found[column] = Redundancy("empty")
        elif parts and design._is_term_dropped(column):
            found[column] = Redundancy("constant")
        elif squares - products[0, column] ** 2 / rows <= _REDUNDANT * squares:
            found.setdefault(column, Redundancy("constant"))
        elif gram[column, column] <= _REDUNDANT * squares:
            found.setdefault(column, Redundancy("constant within sites"))
    return found


def _find_aliased_terms(gram: Floats, squares: Floats, candidates: list[int]) -> dict[int, Redundancy]:
    """Return the terms that are linear combinations of earlier ones, by a Cholesky decomposition that skips them."""
    found, kept = dict[int, Redundancy](), list[int]()
    inverse = np.zeros((len(candidates), len(candidates)))
    for column in candidates:
        size = len(kept)
        projection = inverse[:size, :size] @ gram[kept, column]
        weights = projection @ inverse[:size, :size]
        residual = gram[column, column] - projection @ projection
        if residual <= _REDUNDANT * squares[column]:
            shares = weights**2 * squares[kept] / squares[column]
            found[column] = Redundancy("aliased", tuple(kept[each] for each in np.flatnonzero(shares > 1e-8)))
        else:
            inverse[size, : size + 1] = np.append(-weights, 1.0) / np.sqrt(residual)
            kept.append(column)
    return found

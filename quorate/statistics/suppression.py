"""Choose the cells of a table that are withheld, so that no small count can be read or computed from the others.

A count is small if at least one and fewer than `min_cell` people have it. Withholding it is not enough, because it is
a total minus the other cells. So the withheld cells of a variable form a rectangle of categories and columns, whose row
and column sums are not small. A cell of such a rectangle can be anything from max(0, r + c - n) to min(r, c), where r
and c are the sums of its row and column, and n is that of the rectangle (the Frechet bounds).

A site first withholds what its own column needs, and sends only flags. From these, the server completes the rectangles,
and only then do sites send counts.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from quorate.tasks.records import Floats

type Mask = NDArray[np.bool_]

MANY_VALUES = 4
"""The number of distinct values at which a size, a mean and a standard deviation no longer determine their counts."""
_TOLERANCE = 1e-4  # in people, who are counted in fractions if they have several rows


@dataclass(frozen=True)
class CellRule:
    """Decides which counts are small, and what is withheld with them.

    Args:
        min_cell: The smallest number of people, other than 0, that a count may rest on.
        has_groups: Whether a person may be counted in several cells.
    """

    min_cell: int
    has_groups: bool = False

    def is_small(self, people: Floats | float) -> Mask:
        """Return a mask of the counts that are above 0 but below `min_cell`."""
        return np.asarray((people > _TOLERANCE) & (people < self.min_cell - _TOLERANCE))

    def withhold(self, people: Floats, candidates: Mask | None = None) -> Mask:
        """Return the cells (c,) to withhold in a column whose total is known: small ones, and the next smallest.

        The last cell, that of missing values, can't cover a small count: a regression reports its incomplete rows.

        Args:
            people: The number of people (c,) in each cell.
            candidates: The cells (c,) that may be added to the small ones; None: all.
        """
        hidden = self.is_small(people)
        candidates = np.ones_like(hidden) if candidates is None else candidates
        hidden[:-1] = self._cover(people[:-1], hidden[:-1], candidates[:-1])
        return self._cover(people, hidden, candidates)

    def _cover(self, people: Floats, hidden: Mask, candidates: Mask) -> Mask:
        """Return the hidden cells (c,), and the smallest candidates that are enough to cover them."""
        if not hidden.any():
            return hidden
        hidden = hidden.copy()
        for cell in np.argsort(people, kind="stable"):
            if not self._is_enough(people[hidden]) and candidates[cell] and people[cell] > 0:
                hidden[cell] = True
        return hidden if self._is_enough(people[hidden]) else hidden | candidates

    def _is_enough(self, people: Floats) -> bool:
        """Return whether each of these cells could be large, even if all are known not to be 0."""
        largest = people.max() if self.has_groups else people.sum() - (len(people) - 1)
        return len(people) > 1 and bool(largest >= self.min_cell)

    def complete_rectangle(self, flags: Floats, pooled: Floats, closed: Mask) -> tuple[Mask, Mask, Mask]:
        """Return the sites (s,) and the cells (c,) of a variable's rectangle, and the pooled cells (c,) to withhold.

        Args:
            flags: For each site and cell (s, c): NaN if the site withholds it, 0 if it is empty, and else 1.
            pooled: The number of people (c,) at all sites.
            closed: The sites (s,) whose whole column is withheld.
        """
        small, is_large, may_have = self.is_small(pooled), flags == 1, flags != 0
        sites, cells = np.isnan(flags).any(axis=1) | closed, np.isnan(flags).any(axis=0) | small | closed.any()
        if small.any() and (cells & (pooled >= self.min_cell)).sum() <= 1:
            return sites, cells, cells & (pooled > 0)
        for own in may_have[sites]:
            # A cell that no other site has equals the pooled one, which the server reads. It can't hide another cell.
            shared = own & (may_have.sum(axis=0) > 1)
            if (shared & cells).sum() == 1 and (shared & ~cells).any():
                cells[np.argmin(np.where(shared & ~cells, pooled, np.inf))] = True
        while (uncovered := cells & is_large.any(axis=0) & ~is_large[sites].any(axis=0)).any():
            sites[np.argmax((is_large & uncovered).sum(axis=1))] = True
        if may_have[np.ix_(sites, cells)].any(axis=1).sum() < 2:
            return sites, cells, cells & (pooled > 0)
        return sites, cells, self.withhold(pooled, cells)

    def flag_mean(self, people: Floats) -> float:
        """Return the number of distinct values, capped at `MANY_VALUES`.

        The result is NaN if the mean and deviation must be withheld.

        They would reveal few people if few have a value at all, if few differ from the most frequent value, or if there
        are so few distinct values that their counts can be computed, and one of these is small.

        Args:
            people: The number of people (v,) with each value.
        """
        people = people[people > _TOLERANCE]
        if not len(people):
            return 0.0
        counts = people if len(people) < MANY_VALUES else people.sum() - people.max()
        return np.nan if self.is_small(counts).any() else float(min(len(people), MANY_VALUES))


def withhold_means(flags: Floats, pooled_flag: float, closed: Mask) -> Mask:
    """Return the columns (k,) whose means are withheld, so that the pooled mean minus the others reveals nothing.

    Args:
        flags: The results (k,) of `CellRule.flag_mean` for columns that divide the rows.
        pooled_flag: The result of `CellRule.flag_mean` for all rows.
        closed: The columns (k,) that are withheld as a whole.
    """
    hidden: Mask = np.isnan(flags) | closed
    is_varied = flags >= pooled_flag
    if not hidden.any() or (hidden & is_varied).any():
        return hidden
    if not is_varied.any():
        return np.asarray(hidden | (flags != 0))
    hidden[np.argmax(is_varied)] = True
    return hidden


def round_coarsely(mean: float, std: float, least_step: float) -> tuple[float, float]:
    """Round a mean and a standard deviation to a step of at least `least_step`, so that they don't reveal the count.

    A step below 1 is a power of ten, so that each decimal is true: steps of 0.5 would turn 8.23 into 8.0.
    """
    if not least_step > 0:
        return mean, std
    power = 10.0 ** np.floor(np.log10(least_step))
    digits = (1, 2, 5, 10) if power >= 1 else (1, 10)
    step = next(digit * power for digit in digits if digit * power >= least_step)
    rounded_mean, rounded_std = (float(f"{np.round(each / step) * step:.15g}") for each in (mean, std))
    if std > 0 and rounded_std == 0:  # which would claim that all values are equal
        rounded_std = np.nan
    return rounded_mean, rounded_std


def reveals_small_count(by_site: Floats, by_outcome: Floats, outcome_by_site: Floats, min_cell: int) -> bool:
    """Return whether three tables of the same rows determine a small count that one of them withholds.

    Rectangles protect each table alone. Together they can say more, for instance if a site has only one outcome. Linear
    programs over the counts of each site, outcome and category decide this.

    Args:
        by_site: The counts (s + 1, c + 1) of a variable; NaN where withheld. The last row and column are the totals.
        by_outcome: Its counts (o + 1, c + 1), in the same form.
        outcome_by_site: The counts (s + 1, o + 1) of the outcome, in the same form.
    """
    shown = np.concatenate([each.ravel() for each in (by_site, by_outcome, outcome_by_site)])
    is_hidden = np.isnan(shown)
    if min_cell < 2 or not is_hidden.any():
        return False
    from scipy import optimize, sparse

    sizes = (len(by_site) - 1, len(by_outcome) - 1, by_site.shape[1] - 1)
    site, outcome, cell = (sparse.vstack([sparse.eye(size), np.ones((1, size))]) for size in sizes)
    all_sites, all_outcomes, all_cells = (np.ones((1, size)) for size in sizes)
    factors = [(site, all_outcomes, cell), (all_sites, outcome, cell), (site, outcome, all_cells)]
    sums = sparse.vstack([sparse.kron(sparse.kron(a, b), c) for a, b, c in factors]).tocsr()
    known, unknown = sums[~is_hidden], sums[is_hidden]
    low, high = np.full(unknown.shape[0], np.inf), np.full(unknown.shape[0], -np.inf)

    def is_cleared(index: int) -> bool:
        """Return whether the solutions so far allow a count that is not small, or two different counts."""
        least, most = np.ceil(low[index] - _TOLERANCE), np.floor(high[index] + _TOLERANCE)
        return bool(least < 1 or most >= min_cell or least < most)

    for index in range(unknown.shape[0]):
        for sign in (1.0, -1.0):
            if not is_cleared(index):
                costs = sign * unknown[[index]].toarray().ravel()
                solution = optimize.linprog(costs, A_eq=known, b_eq=shown[~is_hidden])
                if not solution.success:  # the sites' answers contradict each other
                    return True
                counts = unknown @ solution.x
                low, high = np.minimum(low, counts), np.maximum(high, counts)
        if not is_cleared(index):
            return True
    return False

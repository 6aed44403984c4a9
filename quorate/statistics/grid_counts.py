"""The queries by which the server finds the grid of sites with rules, and bounds their counts between its cuts."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from quorate.privacy.threshold_tests import decode_two_sided
from quorate.statistics import Arrays, Contribution, Procedure, Query, Shapes
from quorate.statistics.base import SingleQuery
from quorate.statistics.curve_bounds import Bounds
from quorate.statistics.disclosure.answers import time_grid
from quorate.statistics.disclosure.answers.exits import Grid, GridAnswer, GridCountsView, GridTestsView
from quorate.statistics.disclosure.answers.gate import GatedStatistic
from quorate.statistics.disclosure.answers.time_grid import CENSORED, ENTERED, EVENT, KINDS, GridSearch
from quorate.statistics.disclosure.answers.time_tree import build_tree
from quorate.tasks.records import Floats

_UNBOUNDED = 1e12  # rows; unlike infinity, it can be subtracted
_MAX_PASSES = 30  # bounds are valid after each pass


@dataclass(frozen=True)
class GridTests(SingleQuery, GatedStatistic[GridAnswer]):
    """A round of the search.

    Args:
        sites: The recipe's `workers`.
    """

    grid: Grid
    sites: int
    name = "survival.grid_tests"
    description = "random numbers that tell, only together with all other sites', which periods have enough people"
    max_queries = time_grid.MAX_ROUNDS

    @property
    def argument_shapes(self) -> Shapes:
        return self.grid.argument_shapes

    @property
    def own_shapes(self) -> Shapes:
        return {"tests": (2 * time_grid.count_capacity(self.grid.groups) * (time_grid.STEPS * self.sites + 1),)}

    @property
    def _view(self) -> GridTestsView:
        return GridTestsView(self.grid)

    def _summarize(self, data: GridAnswer, arguments: Arrays) -> Contribution:
        return Contribution({}, {"tests": _pad(data.numbers, *self.own_shapes["tests"])}, data.people)


@dataclass(frozen=True)
class GridCounts(SingleQuery, GatedStatistic[GridAnswer]):
    """The rows before each cut of the pooled grid."""

    grid: Grid
    name = "survival.grid_counts"
    description = "sums of the numbers of entries, events and censorings in periods that have enough people"

    @property
    def argument_shapes(self) -> Shapes:
        return self.grid.argument_shapes

    @property
    def summed_shapes(self) -> Shapes:
        return {"rows": (time_grid.count_capacity(self.grid.groups),)}

    @property
    def _view(self) -> GridCountsView:
        return GridCountsView(self.grid)

    def _summarize(self, data: GridAnswer, arguments: Arrays) -> Contribution:
        return Contribution({"rows": _pad(data.numbers, *self.summed_shapes["rows"])}, {}, data.people)


@dataclass(frozen=True)
class OwnGridCounts(SingleQuery, GatedStatistic[GridAnswer]):
    """Without secure aggregation: a site's own grid, and the rows before each of its cuts."""

    grid: Grid
    name = "survival.own_grid_counts"
    description = "the numbers of entries, events and censorings in periods that have enough people at this site"

    @property
    def own_shapes(self) -> Shapes:
        verdicts = self.grid.argument_shapes["verdicts"]
        return {"verdicts": verdicts, "rows": verdicts[1:]}

    @property
    def _view(self) -> GridCountsView:
        return GridCountsView(self.grid, is_read=True)

    def _summarize(self, data: GridAnswer, arguments: Arrays) -> Contribution:
        rows = _pad(data.numbers, *self.own_shapes["rows"])
        return Contribution({}, {"verdicts": data.verdicts, "rows": rows}, data.people)


def _pad(numbers: Floats, size: int) -> Floats:
    return np.pad(numbers, (0, size - len(numbers)))


def search_grid(grid: Grid, min_cell: int) -> Procedure[tuple[GridSearch | None, Arrays]]:
    """Return the finished search, or None without secure aggregation, and the arguments that prove it.

    Curves and risks ask the same queries, so the second search is served from the server's stored answers.
    """
    search = grid.begin_search(min_cell)
    arguments = {name: np.zeros(shape) for name, shape in grid.argument_shapes.items()}
    while search.count_tests():
        messages = [each["tests"] for each in (yield Query(GridTests.name, arguments)).by_site.values()]
        if not messages[0].any():
            return None, arguments
        shape = (search.count_tests(), search.steps * len(messages) + 1, 2)
        has_passed, proof = decode_two_sided(each[: math.prod(shape)].reshape(shape) for each in messages)
        search.advance(has_passed)
        arguments = {"verdicts": search.verdicts.copy(), "proof": proof.astype(np.float64)}
    return search, arguments


class CountedGrid(NamedTuple):
    """What the server knows of the times.

    Args:
        before: The numbers (curves, KINDS, edges) of rows before each edge.
        searches: The pooled search, or that of each site.
    """

    before: Bounds
    searches: list[GridSearch]


def count_on_grid(grid: Grid, min_cell: int) -> Procedure[CountedGrid]:
    """Find the grid, and count the rows on it."""
    search, arguments = yield from search_grid(grid, min_cell)
    if search is not None:
        total, by_site = yield Query(GridCounts.name, arguments)
        return CountedGrid(_bound_counts(search, total["rows"], len(by_site)), [search])
    searches = []
    bounds = []
    for own in (yield Query(OwnGridCounts.name, {})).by_site.values():
        search = grid.begin_search(min_cell)
        search.replay(own["verdicts"])
        searches.append(search)
        bounds.append(_bound_counts(search, own["rows"], 1))
    return CountedGrid(Bounds(*np.sum(bounds, axis=0)), searches)


def _bound_counts(search: GridSearch, rows: Floats, sites: int) -> Bounds:
    """Bound the rows (curves, KINDS, edges) before each edge, from those at the cuts and from the verdicts."""
    shape = (search.groups + 1, KINDS, build_tree().slots + 1)
    bounds = Bounds(np.zeros(shape), np.full(shape, _UNBOUNDED))
    bounds.upper[~search.is_present] = 0
    bounds.upper[:, :, 0] = 0
    bounds.upper[:, [CENSORED, EVENT], 1] = 0
    lower, upper = (each.reshape(-1) for each in bounds)
    cuts = search.list_cuts()
    counted = cuts.series * shape[2] + cuts.stop
    lower[counted] = upper[counted] = np.nan_to_num(rows[: len(counted)]).round()

    series, start, stop = np.concatenate([periods for periods, _ in search.tested], axis=1)
    is_large = np.concatenate([verdicts for _, verdicts in search.tested])
    start = start + series * shape[2]
    stop = stop + series * shape[2]
    few = (search.steps - 1) * search.unit + sites * (search.unit - 1)
    fewest = np.where(is_large, search.threshold, 0)
    most = np.where(is_large, math.inf, max(few, 1) * search.repeats[series % KINDS])
    for _ in range(_MAX_PASSES):
        width = upper - lower
        np.maximum.at(lower, stop, lower[start] + fewest)
        np.maximum.at(lower, start, lower[stop] - most)
        np.minimum.at(upper, stop, upper[start] + most)
        np.minimum.at(upper, start, upper[stop] - fewest)
        _tighten(bounds, search.has_entries)
        if np.array_equal(width, upper - lower):
            break
    return bounds


def _tighten(bounds: Bounds, has_entries: bool) -> None:
    """Narrow bounds in place: counts grow with time, the groups make up all rows, and each row enters and leaves."""
    lower, upper = bounds
    if not has_entries:
        lower[:, ENTERED, 1] = lower[:, ENTERED, -1]
    lower[:] = np.maximum.accumulate(lower, axis=2)
    upper[:, :, ::-1] = np.minimum.accumulate(upper[:, :, ::-1], axis=2)
    if len(lower) > 1:
        _tighten_sum(lower, upper)
    _tighten_sum(lower[:, ::-1, -1].T, upper[:, ::-1, -1].T)


def _tighten_sum(lower: Floats, upper: Floats) -> None:
    """Narrow bounds in place, given that the first entry along axis 0 is the sum of the others."""
    least = lower[1:].sum(axis=0)
    most = upper[1:].sum(axis=0)
    others = Bounds(least - lower[1:], most - upper[1:])
    lower[0] = np.maximum(lower[0], least)
    upper[0] = np.minimum(upper[0], most)
    lower[1:] = np.maximum(lower[1:], lower[0] - others.upper)
    upper[1:] = np.minimum(upper[1:], upper[0] - others.lower)

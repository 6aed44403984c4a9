"""Pooled medians and quartiles, by a search on summed counts.

Values are ordered by the 32 bits of their float32, and each query finds four more. Quartiles are interpolated as in R
and NumPy.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from quorate.core.errors import RecipeError, suggestion
from quorate.core.settings import StudySettings
from quorate.statistics import Arrays, Contribution, Procedure, Query, Shapes
from quorate.statistics.base import SingleQuery
from quorate.statistics.cohort_counts import Layout
from quorate.statistics.disclosure.answers.cohort_rows import RanksView
from quorate.statistics.disclosure.answers.gate import GatedStatistic
from quorate.tasks.columns import ByName
from quorate.tasks.records import Floats, Records

_BINS = 16
_QUERIES = 8
_SHARES = np.array([0.25, 0.5, 0.75])
_SIGN = 1 << 31


def choose_variables(layout: Layout, settings: StudySettings) -> tuple[int, ...]:
    """Return the indices of the variables that `medians` names; raise `RecipeError` for other names."""
    if not isinstance(settings.medians, tuple):
        return tuple(layout.numeric) if settings.medians else ()
    known = ByName({layout.variables[index].name: index for index in layout.numeric})
    for name in settings.medians:
        if not known.has(name):
            problem = f"`medians` in [study] names `{name}`, which is no numeric column of the study"
            raise RecipeError(problem, suggestion(name, known))
    return tuple(sorted({known[name] for name in settings.medians}))


@dataclass(frozen=True)
class CountsBelow(SingleQuery, GatedStatistic[Records]):
    """For each pooled column, variable and searched value, the rows below the end of each bin."""

    layout: Layout
    variables: tuple[int, ...]
    name = "cohort.quartiles"
    description = "sums of the numbers of values below some bounds, for medians and quartiles"
    max_queries = _QUERIES

    @property
    def argument_shapes(self) -> Shapes:
        return {"start": (1 + len(self.layout.outcomes), len(self.variables), len(_SHARES), 2), "width": ()}

    @property
    def summed_shapes(self) -> Shapes:
        return {"below": (*self.argument_shapes["start"], _BINS)}

    @property
    def _view(self) -> RanksView:
        return RanksView(self.layout.schema)

    def _summarize(self, data: Records, arguments: Arrays) -> Contribution:
        ends = arguments["start"][..., None] + arguments["width"] * np.arange(1, _BINS + 1)
        below = np.zeros(ends.shape)
        for place, index in enumerate(self.variables):
            values = self.layout.list_values(data)[index]
            classes = data.target[np.isfinite(values)]
            keys = _encode(values[np.isfinite(values)])
            for column in range(len(below)):
                chosen = keys[classes == column - 1] if column else keys
                below[column, place] = np.searchsorted(np.sort(chosen), ends[column, place])
        return Contribution({"below": below}, {}, data.count_people())


def find_quartiles(layout: Layout, variables: tuple[int, ...], min_cell: int) -> Procedure[dict[int, Floats]]:
    """Return the quartiles (pooled columns, 3) by variable; NaN unless each quarter has `min_cell` rows."""
    if not variables:
        return {}
    start = np.zeros(CountsBelow(layout, variables).argument_shapes["start"])
    rows = None
    for power in reversed(range(_QUERIES)):
        width = float(_BINS**power)
        below = (yield Query(CountsBelow.name, {"start": start, "width": np.array(width)})).total["below"].round()
        if rows is None:
            rows = below[..., 0, -1]
        position = (rows - 1) * _SHARES
        ranks = np.stack([np.floor(position), np.ceil(position)], axis=-1)
        start = start + width * (below <= ranks[..., None]).sum(axis=-1)
    assert rows is not None
    low, high = np.moveaxis(_decode(start), -1, 0)
    quartiles = np.where(rows >= 4 * min_cell, low + (high - low) * (position % 1), np.nan)
    return {index: quartiles[:, place] for place, index in enumerate(variables)}


def _encode(values: Floats) -> Floats:
    """Return whole numbers below 2**32 that are ordered like the values."""
    return np.asarray(_SIGN + np.sign(values) * np.abs(values).astype(np.float32).view(np.uint32))


def _decode(keys: Floats) -> Floats:
    """Return the shortest decimal numbers with these keys."""
    sizes = np.abs(keys - _SIGN).astype(np.uint32).view(np.float32)
    return np.asarray(np.sign(keys - _SIGN) * sizes.astype(str).astype(np.float64))

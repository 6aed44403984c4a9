"""Kaplan-Meier curves of rows with entry times.

Early risk sets may be small, so that grouping entries would distort the whole curve. The server therefore needs exact
counts on a fine grid, which sites with rules don't send. It publishes the curve after each `min_cell` events.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from quorate._disclosure.answers.support import Support
from quorate.core.settings import StudySettings
from quorate.statistics import Arrays, Contribution, Procedure, Query, Shapes, Site, survival
from quorate.statistics._base import SingleQuery
from quorate.statistics.cohort_counts import join_records
from quorate.statistics.results import Estimate, SurvivalCurve
from quorate.statistics.suppression import CellRule, Mask
from quorate.tasks.records import Floats, Schema

_FINE = 1200  # intervals
_CENSORED, _EVENT, _ENTERED = range(3)
_METHOD = (
    "A row is at risk after its entry time. Curves are approximate: entries and censorings count half in their"
    f" interval, of which there are about {_FINE:,}. They are unstable if few rows are at risk early."
)
_WITHHELD = "There are no curves: with entry times, they need exact counts, which sites with rules don't send."


@dataclass(frozen=True)
class EntryCounts(SingleQuery):
    """Counts censorings, events and entries by group and slot: 0, and the inside and end of each fine interval."""

    schema: Schema
    settings: StudySettings
    name = "survival.entries"
    description = "sums of the numbers of entries, events and censorings in each interval of time, for each curve"

    @property
    def argument_shapes(self) -> Shapes:
        return {"step": (1,)}

    @property
    def summed_shapes(self) -> Shapes:
        group = survival.find_group(self.schema, self.settings)
        groups = 1 if group is None else len(self.schema.predictors[group].categories) + 1
        return {"rows": (groups, 3, 2 * len(self._build_fine_grid(0)))}

    def _build_fine_grid(self, choice: float) -> Floats:
        grid = survival._build_grid(self.settings.times, choice)
        return np.append(0.0, survival._divide_grid(grid.tolist(), _FINE))

    def compute(self, site: Site, arguments: Arrays) -> Contribution:
        records = join_records(site, self.schema)
        rows = records.select(np.isfinite(records.time))
        counts = np.zeros(self.summed_shapes["rows"])
        group = survival.find_group(self.schema, self.settings)
        curve = np.zeros(len(rows)) if group is None else np.nan_to_num(rows.values[:, group], nan=len(counts) - 1)
        grid = self._build_fine_grid(arguments["step"][0])
        exits = (rows.target == self.schema.event).astype(np.int64)
        for kind, time in ((exits, rows.time), (np.full(len(rows), _ENTERED), rows.entry)):
            slot = np.searchsorted(grid, time, "left") + np.searchsorted(grid, time, "right") - 1
            np.add.at(counts, (curve.astype(np.int64), kind, slot), 1.0)
        return Contribution({"rows": counts}, {}, records.count_people())

    def find_support(self, site: Site, arguments: Arrays) -> Support:
        return Support((1,))


def estimate_curves(
    schema: Schema, settings: StudySettings, shown: survival.ShownCounts, has_rules: bool
) -> Procedure[tuple[SurvivalCurve, ...]]:
    """Return the curves; see `quorate.statistics.survival.estimate_curves`."""
    if has_rules and settings.min_cell > 1:
        return (SurvivalCurve(label=survival.ALL, times=(), survival=(), at_risk=(), note=_WITHHELD),)
    rule = CellRule(settings.min_cell)
    choice = yield from survival._choose_step(settings)
    grid = survival._build_grid(settings.times, choice)
    counts = (yield Query(EntryCounts.name, {"step": np.array([float(choice)])})).total["rows"].round()
    events = counts[:, _EVENT, 1:-1].reshape(len(counts), len(grid), -1).sum(axis=2)
    events = np.column_stack([events, counts[:, _EVENT, -1]])
    allowed = np.append(np.full(len(grid), shown.total), False)
    cuts = survival._find_cuts(events, allowed, rule)
    curves = [_build_curve(survival.ALL, grid, counts.sum(axis=0), cuts, rule).model_copy(update={"note": _METHOD})]
    group = survival.find_group(schema, settings)
    for index, name in enumerate(() if group is None else schema.predictors[group].categories):
        if counts[index].any():
            own = survival._add_cuts(cuts, events[index], allowed, rule) & shown.group_totals[index]
            curves.append(_build_curve(name, grid, counts[index], own, rule))
    return tuple(curves)


def _build_curve(label: str, grid: Floats, counts: Floats, is_shown: Mask, rule: CellRule) -> SurvivalCurve:
    """Return the curve of counts (3, slots). Numbers at risk would differ by a few people, unless `min_cell` is 1."""
    followed = np.cumsum(counts[_ENTERED] - counts[_CENSORED] - counts[_EVENT])[::2]
    inside = counts[:, 1:-1:2]
    events = inside[_EVENT] + counts[_EVENT, 2::2]
    at_risk = np.maximum(followed[:-1] + (inside[_ENTERED] - inside[_CENSORED]) / 2, events)
    stride = len(events) // len(grid)
    ends = slice(stride - 1, None, stride)
    shares = np.cumprod(1 - events / np.maximum(at_risk, 0.5))[ends]
    variance = np.cumsum(events / np.maximum(at_risk * (at_risk - events), 0.25))[ends]
    chosen = np.flatnonzero(is_shown[:-1] & at_risk.reshape(len(grid), -1).any(axis=1))
    return SurvivalCurve(
        label=label,
        times=(0.0, *grid[chosen].tolist()),
        survival=(Estimate(value=1.0), *(survival._add_interval(shares[each], variance[each]) for each in chosen)),
        at_risk=tuple(int(followed[stride * each]) if rule.min_cell == 1 else None for each in (0, *chosen + 1)),
    )

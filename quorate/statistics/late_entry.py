"""Kaplan-Meier curves of rows with entry times, at sites without rules.

Early risk sets may be small, so that grouping entries would distort the whole curve. The server therefore needs exact
counts on a fine grid. It publishes the curve after each `min_cell` events.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from quorate.core.settings import StudySettings
from quorate.statistics import Arrays, Contribution, Procedure, Query, Shapes, survival
from quorate.statistics.curve_bounds import (
    TOLERANCE,
    accumulate_counts,
    add_interval,
    bound_survival,
    describe_withheld,
    estimate_survival,
)
from quorate.statistics.disclosure.answers.exits import list_changes
from quorate.statistics.disclosure.answers.time_grid import CENSORED, ENTERED, EVENT
from quorate.statistics.results import Estimate, SurvivalCurve
from quorate.statistics.suppression import CellRule, Mask
from quorate.tasks.records import Floats, Records, Schema

_FINE = 1200  # intervals
_METHOD = (
    "A row is at risk after its entry time. Entries and censorings count half in their interval, of which there are"
    f" about {_FINE:,}. Each value is within {TOLERANCE} of the pooled rows' estimate, which is unstable if few rows"
    " are at risk early."
)


@dataclass(frozen=True)
class EntryCounts(survival._ExactCounts):
    """Counts censorings, events and entries by group and slot: 0, and the inside and end of each fine interval."""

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

    def _summarize(self, data: Records, arguments: Arrays) -> Contribution:
        group = survival.find_group(self.schema, self.settings)
        changes = list_changes(data, self.schema, group, self._build_fine_grid(arguments["step"][0]))
        counts = np.zeros(self.summed_shapes["rows"])
        np.add.at(counts, (changes.level, changes.kind, np.maximum(changes.slot - 1, 0)), 1.0)
        return Contribution({"rows": counts}, {}, data.count_people())


def estimate_curves(
    schema: Schema, settings: StudySettings, shown: survival.ShownCounts
) -> Procedure[tuple[SurvivalCurve, ...]]:
    """Return the curves; see `quorate.statistics.survival.estimate_curves`."""
    rule = CellRule(settings.min_cell)
    choice = yield from survival._choose_step(settings)
    grid = survival._build_grid(settings.times, choice)
    counts = (yield Query(EntryCounts.name, {"step": np.array([float(choice)])})).total["rows"].round()
    events = counts[:, EVENT, 1:-1].reshape(len(counts), len(grid), -1).sum(axis=2)
    events = np.column_stack([events, counts[:, EVENT, -1]])
    allowed = np.append(np.full(len(grid), shown.total), False)
    cuts = survival._find_cuts(events, allowed, rule)
    remedy = (
        f"{survival._advise_finer_grid(schema)} If few rows are at risk early, leave out the earliest times with `rows`"
        f" in [{schema._section}]."
    )
    whole = _build_curve(survival.ALL, grid, counts.sum(axis=0), cuts, rule, remedy)
    curves = [whole.model_copy(update={"note": f"{_METHOD} {whole.note}".strip()})]
    group = survival.find_group(schema, settings)
    for index, name in enumerate(() if group is None else schema.predictors[group].categories):
        if not counts[index].any():
            continue
        if shown.group_totals[index]:
            own = survival._add_cuts(cuts, events[index], allowed, rule)
            curves.append(_build_curve(name, grid, counts[index], own, rule, remedy))
        else:
            curves.append(survival._withhold_group(name, schema))
    return tuple(curves)


def _build_curve(
    label: str, grid: Floats, counts: Floats, is_shown: Mask, rule: CellRule, remedy: str
) -> SurvivalCurve:
    """Return the curve of counts (3, slots). Numbers at risk would differ by a few people, unless `min_cell` is 1."""
    before = accumulate_counts(np.pad(counts, ((0, 0), (1, 0))))
    entered = before.lower[ENTERED]
    left = before.lower[CENSORED] + before.lower[EVENT]
    edges = 2 + (counts.shape[1] - 2) // len(grid) * np.arange(len(grid) + 1)  # after 0, and after each time
    chosen = np.flatnonzero(is_shown[:-1] & (entered[edges[1:] - 1] > left[edges[:-1]]))
    slots = edges[chosen + 1] - 1
    bounds = bound_survival(before, slots)
    is_narrow = bounds.is_narrow
    shares, variance = estimate_survival(before.lower)
    estimates = map(add_interval, bounds.clip(shares[slots])[is_narrow], variance[slots[is_narrow]])
    followed = (entered - left)[[edges[0], *slots[is_narrow] + 1]]
    omission = " ".join(describe_withheld(grid[chosen[~is_narrow]], remedy))
    return SurvivalCurve(
        label=label,
        times=(0.0, *grid[chosen[is_narrow]].tolist()),
        survival=(Estimate(value=1.0), *estimates),
        at_risk=tuple(int(each) if rule.min_cell == 1 else None for each in followed),
        at_start=int(followed[0]) if rule.min_cell == 1 else None,
        note=omission,
        omission=omission,
    )

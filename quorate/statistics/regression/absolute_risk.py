"""Absolute risks from a Cox regression. The pooled baseline is the mean of the sites' cumulative hazards, by rows.

A site's hazard and its variance are those of R's `survfit`. Source: Therneau and Grambsch, "Modeling survival data",
2000, section 10.2.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np

from quorate.core.errors import DataError
from quorate.core.warning_kinds import DataLimit, WarningText
from quorate.statistics import Answers, Arrays, Contribution, Procedure, Query, Shapes
from quorate.statistics.advice import name_setting
from quorate.statistics.base import SingleQuery
from quorate.statistics.curve_bounds import TOLERANCE, Bounds, Z
from quorate.statistics.disclosure.answers.exits import Grid
from quorate.statistics.disclosure.answers.gate import GatedStatistic, View
from quorate.statistics.disclosure.answers.hazards import (
    ExactHazardsView,
    GridHazardsView,
    Hazards,
    find_enclosing_cuts,
    list_event_cuts,
)
from quorate.statistics.disclosure.answers.time_grid import GridSearch
from quorate.statistics.disclosure.answers.time_tree import build_tree, find_slots
from quorate.statistics.grid_counts import search_grid
from quorate.statistics.inputs.design import Design
from quorate.statistics.regression.fit import Fit
from quorate.statistics.regression.inference import infer
from quorate.statistics.regression.labels import Labels
from quorate.statistics.regression.proportional_hazards import build_risk_sets
from quorate.statistics.results import Estimate, Risk
from quorate.tasks.records import Floats, Records
from quorate.tasks.tabular.samples import build_empty_records

_RISK_FROM = "write risk_from = ... in [program], with a time of {} at which all sites follow people"
_SUMS = ("hazard", "variance", "slope")
_MAX_LOG_RATIO = math.e * TOLERANCE
"""Hazards whose logarithms differ by this much give everybody's risks within the tolerance, since h exp(-h) <= 1/e."""


@dataclass(frozen=True)
class BaselineHazards(SingleQuery, GatedStatistic[Hazards]):
    """A site's cumulative hazard at each time and the parts of its variance, weighted by the site's rows."""

    design: Design
    times: tuple[float, ...]
    name = "regression.baseline"
    description = "the Cox regression's cumulative baseline hazard at a few times"

    @property
    def argument_shapes(self) -> Shapes:
        return {"coefficients": (self.design.width,)}

    @property
    def summed_shapes(self) -> Shapes:
        shapes = dict.fromkeys(("hazard", "variance", "events"), self._shape)
        return {**shapes, "ended": (len(self.times),), "late": (), "slope": (*self._shape, self.design.width)}

    @property
    def own_shapes(self) -> Shapes:
        return {"hazard": (len(self.times),)}

    @property
    def _shape(self) -> tuple[int, ...]:
        return (len(self.times),)

    @property
    def _view(self) -> View[Hazards]:
        return ExactHazardsView(self.design, self.times)

    def _summarize(self, data: Hazards, arguments: Arrays) -> Contribution:
        summed = {name: np.zeros(shape) for name, shape in self.summed_shapes.items()}
        summed["ended"][:] = ~data.is_followed
        summed["late"][...] = data.is_late
        rows = len(data.rows.records)
        sets = build_risk_sets(data.rows, self.design)
        if sets is not None and data.usable:
            order = np.arange(len(sets.events))
            used = np.minimum(order, data.usable - 1)
            steps = (order < data.counts[..., None]) * rows * np.exp(-sets.shift) / sets.total[used]
            if "events" in summed:
                summed["events"][:] = data.counts
            summed["hazard"] = steps.sum(axis=-1)
            summed["variance"] = np.square(steps).sum(axis=-1)
            summed["slope"] = steps @ (sets.means[used] + sets.center)
        own = np.where(data.is_shown, np.atleast_2d(summed["hazard"])[0] / max(rows, 1), np.nan)
        return Contribution(summed, {"hazard": own}, data.rows.people)


@dataclass(frozen=True)
class BaselineBounds(BaselineHazards):
    """The same sums at the cuts of the grid before and after each time."""

    grid: Grid
    name = "regression.baseline_bounds"
    description = "the Cox regression's cumulative baseline hazard at a few times, between which enough people lie"

    @property
    def argument_shapes(self) -> Shapes:
        return {**super().argument_shapes, **self.grid.argument_shapes}

    @property
    def summed_shapes(self) -> Shapes:
        """The number of all events could show that a few rows are censored."""
        return {name: shape for name, shape in super().summed_shapes.items() if name != "events"}

    @property
    def _shape(self) -> tuple[int, ...]:
        return 2, len(self.times)

    @property
    def _view(self) -> View[Hazards]:
        return GridHazardsView(self.design, self.times, self.grid)


class Risks(NamedTuple):
    """The absolute risks of a typical row.

    Args:
        baseline: The cumulative hazard (k,) where the design's linear predictor is 0; 0 where it is unknown.
        profile: The values of the typical row.
    """

    baseline: Floats
    risks: tuple[Risk, ...]
    profile: dict[str, float | str]
    warnings: list[WarningText]


class _RiskTable:
    """Collects the risks at the times that are not withheld."""

    def __init__(self, fit: Fit, times: tuple[float, ...], answers: Answers) -> None:
        self._fit = fit
        self._times = times
        self._by_site = answers.by_site
        self._profile, row = _build_typical_row(fit)
        design = fit.model.problem.design
        self._x = design.build_matrix(row, 0)[0]
        self._covariance = None if design.settings.ridge else infer(fit)._covariance
        self._risks = list[Risk]()
        self.factor = float(np.exp(self._x @ fit.model.coefficients + design.read_offset(row)[0]))
        self.baseline = np.zeros(len(times))
        self.warnings = list[WarningText]()
        if answers.total["late"] > 0.5 and design.settings.risk_from is None:
            problem = "not all sites follow people from time 0, so risks from then on would be too low"
            if not design.settings.before_0_10:
                raise DataError(problem, _RISK_FROM.format(name_setting(design.schema, "risk_at")))
            self.warnings.append(
                DataLimit(f"This study began before version 0.10, and keeps its risks, although {problem}.")
            )

    def withhold(self, index: int, reason: str) -> None:
        self.warnings.append(DataLimit(f"There is no risk at {self._times[index]:g}: {reason}"))

    def add(self, index: int, baseline: float, sums: Arrays) -> None:
        """Add the risk of all sites together, and that of each site if all of them show theirs."""
        if not 0 < self.factor < math.inf:
            return
        time = self._times[index]
        error = None
        if self._covariance is not None:
            slope = (sums["slope"] - sums["hazard"] * self._x)[self._fit.model.problem.columns]
            error = math.sqrt(sums["variance"] + slope @ self._covariance @ slope) / float(sums["hazard"])
        self._risks.append(Risk(time=time, risk=_convert(baseline * self.factor, error)))
        own = {site: each["hazard"][index] for site, each in sorted(self._by_site.items()) if self._fit.sites[site]}
        if len(own) > 1 and all(each >= 0 for each in own.values()):
            for site, each in own.items():
                self._risks.append(Risk(time=time, site=site, risk=_convert(each * self.factor, None)))

    def finish(self) -> Risks:
        return Risks(self.baseline, tuple(self._risks), self._profile, self.warnings)


def _start_sums(design: Design, times: tuple[float, ...], answers: Answers) -> tuple[Answers, range]:
    """Return the sums over the events after `risk_from`, and the indices of the later times."""
    start = design.settings.risk_from
    if start is None:
        return answers, range(len(times))
    first = times.index(start)
    if answers.total["ended"][first] > 0.5:
        hint = _RISK_FROM.format(name_setting(design.schema, "risk_at"))
        raise DataError(f"`risk_from = {start:g}` is outside a site's follow-up", hint)
    total = dict(answers.total)
    axis = total["hazard"].ndim - 1  # of the times
    for name in {*_SUMS, "events"} & total.keys():
        before = total[name].take([first], axis)
        total[name] = total[name] - (before[::-1] if axis else before)  # a lower bound loses the upper one
    by_site = {site: {"hazard": own["hazard"] - own["hazard"][first]} for site, own in answers.by_site.items()}
    return Answers(total, by_site), range(first + 1, len(times))


def estimate_risks(fit: Fit, times: tuple[float, ...], min_cell: int) -> Procedure[Risks]:
    """Return the exact risks of sites without rules."""
    answers = yield Query(BaselineHazards.name, {"coefficients": fit.model.coefficients})
    answers, later = _start_sums(fit.model.problem.design, times, answers)
    total = answers.total
    table = _RiskTable(fit, times, answers)
    change = f"Change {name_setting(fit.model.problem.design.schema, 'risk_at')}."
    counted = 0
    for index in later:
        events = round(total["events"][index])
        if total["ended"][index] > 0.5:
            table.withhold(index, f"it is outside a site's follow-up. {change}")
        elif not events or 0 < events - counted < min_cell:
            table.withhold(index, f"fewer than {min_cell} further events have occurred by then. {change}")
        else:
            counted = events
            table.baseline[index] = total["hazard"][index] / fit.model.problem.rows
            table.add(index, table.baseline[index], {name: total[name][index] for name in _SUMS})
    return table.finish()


def bound_risks(fit: Fit, times: tuple[float, ...], min_cell: int, grid: Grid) -> Procedure[Risks]:
    """Return the risks of sites with rules. They are exact at the cuts of the grid, and bounded between them."""
    search, proof = yield from search_grid(grid, min_cell)
    answers = yield Query(BaselineBounds.name, {"coefficients": fit.model.coefficients, **proof})
    answers, later = _start_sums(fit.model.problem.design, times, answers)
    total = answers.total
    table = _RiskTable(fit, times, answers)
    setting = name_setting(grid.schema, "risk_at")
    for index in later:
        time = times[index]
        if total["ended"][index] > 0.5:
            table.withhold(index, f"a site has too few people at risk by then, or too few events. Change {setting}.")
            continue
        share, remedy = _locate_time(search, time, setting)
        hazards = total["hazard"][:, index] / fit.model.problem.rows
        lower, upper = hazards
        bounds = Bounds(*-np.expm1(-hazards * table.factor))
        if lower <= 0 or not bounds.is_narrow:
            table.withhold(index, f"too few events lie near it to give the risk to within {TOLERANCE}. {remedy}")
            continue
        baseline = lower + share * (upper - lower)
        ratio = math.exp(_MAX_LOG_RATIO)
        if upper / ratio <= lower * ratio:
            baseline = table.baseline[index] = np.clip(baseline, upper / ratio, lower * ratio)
        else:
            reason = f"for some people, it could be off by more than {TOLERANCE}"
            table.warnings.append(DataLimit(f"`quorate predict` gives no risk at {time:g}: {reason}. {remedy}"))
            risk = -np.expm1(-baseline * table.factor)
            if bounds.clip(risk) != risk:
                baseline = -np.log1p(-bounds.clip(risk)) / table.factor
        weights = np.array([1 - share, share])
        table.add(index, baseline, {name: weights @ total[name][:, index] for name in _SUMS})
    return table.finish()


def _locate_time(search: GridSearch | None, time: float, setting: str) -> tuple[float, str]:
    """Return the share of the way between two cuts at which a time lies, and how to get an exact risk."""
    if search is None:
        return 0.5, "Set `secure_aggregation = true` in [privacy], with which sites count together."
    grid = build_tree().times
    cuts = list_event_cuts(search)
    enclosing = cuts[np.ravel(find_enclosing_cuts(cuts, find_slots(grid, np.array([time]))))]
    low, high = np.concatenate([[0.0], grid.repeat(2), [math.inf]])[enclosing]
    share = (time - low) / (high - low) if low < high < math.inf else 0.5
    exact = " or ".join(f"{each:g}" for each in (low, high) if 0 < each < math.inf)
    return share, f"Try {exact} as {setting}." if exact else "Include more people."


def _convert(hazard: float, error: float | None) -> Estimate:
    """Return the risk of a cumulative hazard, given the standard error of its logarithm."""
    if error is None:
        return Estimate(value=-math.expm1(-hazard))
    lower, value, upper = (-math.expm1(-hazard * math.exp(min(side * Z * error, 100))) for side in (-1, 0, 1))
    return Estimate(value=value, lower=lower, upper=upper)


def _build_typical_row(fit: Fit) -> tuple[dict[str, float | str], Records]:
    """Return the reference categories and the rounded centers of the numbers, by name and as a record."""
    design = fit.model.problem.design
    labels = Labels(fit.model.problem, {})
    profile = dict[str, float | str]()
    values = np.zeros((1, len(design.schema.predictors)))
    for index, variable in enumerate(design.schema.predictors):
        shown: float | str
        if variable.categories:
            level = values[0, index] = labels._find_reference_level(index)
            shown = labels.name_level(index, level)
        else:
            decimals = 1 - math.floor(math.log10(2 * variable.scale))
            shown = values[0, index] = round(variable.center, decimals) or float(f"{variable.center:.1g}")
        if not design.is_dropped(index) and (design._matrix is None or index in design._matrix.indices.values()):
            profile[variable.name] = shown
    return profile, replace(build_empty_records(0), values=values, target=np.zeros(1))

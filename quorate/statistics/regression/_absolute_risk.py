"""Absolute risks from a Cox regression. The pooled baseline is the mean of the sites' cumulative hazards, by rows.

A site's hazard and its variance are those of R's `survfit`. Source: Therneau and Grambsch, "Modeling survival data",
2000, section 10.2.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np

from quorate._disclosure.answers.support import Support, list_group_sizes
from quorate._disclosure.people.counting import count_people
from quorate._disclosure.people.grouping import _cut_groups
from quorate._disclosure.people.identities import get_people
from quorate.statistics import Arrays, Contribution, Procedure, Query, Shapes, Site
from quorate.statistics._risk_sets import RiskSets
from quorate.statistics.regression._proportional_hazards import CoxStatistic
from quorate.statistics.regression.fit import Fit
from quorate.statistics.regression.inference import infer
from quorate.statistics.regression.labels import Labels
from quorate.statistics.results import Estimate, Risk
from quorate.statistics.suppression import CellRule
from quorate.statistics.survival import _Z
from quorate.tasks.records import Floats, Integers, Records
from quorate.tasks.tabular.samples import build_empty_records


@dataclass(frozen=True)
class BaselineHazards(CoxStatistic):
    """A site's cumulative hazard at each time and the parts of its variance, weighted by the site's rows."""

    times: tuple[float, ...]
    name = "regression.baseline"
    description = "the Cox regression's cumulative baseline hazard at a few times"

    @property
    def summed_shapes(self) -> Shapes:
        shapes = dict.fromkeys(("hazard", "variance", "events", "ended"), (len(self.times),))
        return {**shapes, "late": (), "slope": (len(self.times), self.design.width)}

    @property
    def own_shapes(self) -> Shapes:
        return {"hazard": (len(self.times),)}

    def compute(self, site: Site, arguments: Arrays) -> Contribution:
        summed = {name: np.zeros(shape) for name, shape in self.summed_shapes.items()}
        records, sets = self.build_risk_sets(site, arguments)
        begin = -_find_last(site, records, -np.nan_to_num(records.entry))
        summed["ended"][:] = [not begin < time <= _find_last(site, records, records.time) for time in self.times]
        summed["late"][...] = begin > 0
        if sets is not None:
            counts = self._count_events(site, records, sets)
            steps = (np.arange(len(sets.events)) < counts[:, None]) * len(records) * np.exp(-sets.shift) / sets.total
            summed["events"][:] = counts
            summed["hazard"] = steps.sum(axis=1)
            summed["variance"] = np.square(steps).sum(axis=1)
            summed["slope"] = steps @ (sets.means + sets.center)
        limits = site.disclosure
        is_shown = ~CellRule(limits.min_cell).is_small(np.diff(summed["events"], prepend=0)) & (summed["ended"] == 0)
        is_shown &= limits.min_sites == 1 and records.count_people() >= limits.min_people
        own = np.where(is_shown, summed["hazard"] / max(len(records), 1), np.nan)
        return Contribution(summed, {"hazard": own}, records.count_people())

    def find_support(self, site: Site, arguments: Arrays) -> Support:
        support = super().find_support(site, arguments)
        records, sets = self.build_risk_sets(site, arguments)
        if sets is None:
            return support
        periods = np.split(get_people(records)[sets.events], self._count_events(site, records, sets))[:-1]
        return support._replace(people=[*support.people, *map(count_people, periods)])

    def _count_events(self, site: Site, records: Records, sets: RiskSets) -> Integers:
        """Return the number (k,) of events until each time. A site with rules rounds it to whole groups."""
        times = records.time[sets.events]
        counts = np.searchsorted(times, self.times, side="right")
        sizes = list_group_sizes(site.disclosure)
        if not sizes:
            return counts
        people = get_people(records)[sets.events[times <= _find_last(site, records, records.time)]]
        if count_people(people) < sizes[0]:
            return np.zeros_like(counts)
        bounds = _cut_groups(people, sizes[0])[:: math.ceil(sizes[-1] / sizes[0])]
        return np.asarray(bounds[np.abs(counts[:, None] - bounds).argmin(axis=1)])


def _find_last(site: Site, records: Records, times: Floats) -> float:
    """Return the last of some times (n,) that somebody reaches; at a site with rules, a group of people."""
    if not len(records):
        return math.inf
    order = np.argsort(-times)
    longest = np.sort(np.unique(get_people(records)[order], return_index=True)[1])
    size = min(list_group_sizes(site.disclosure), default=1)
    return float(times[order[longest[:size][-1]]])


class Risks(NamedTuple):
    """The absolute risks of a typical row.

    Args:
        baseline: The cumulative hazard (k,) where the design's linear predictor is 0; 0 where it is unknown.
        profile: The values of the typical row.
    """

    baseline: Floats
    risks: tuple[Risk, ...]
    profile: dict[str, float | str]
    warnings: list[str]


def estimate_risks(fit: Fit, times: tuple[float, ...], min_cell: int) -> Procedure[Risks]:
    """Return the risks for all sites together, and for each site if all of them show theirs."""
    problem = fit.model.problem
    total, by_site = yield Query(BaselineHazards.name, {"coefficients": fit.model.coefficients})
    profile, row = _build_typical_row(fit)
    x = problem.design.build_matrix(row, 0)[0]
    factor = float(np.exp(x @ fit.model.coefficients + problem.design.read_offset(row)[0]))
    covariance = infer(fit)._covariance
    baseline = np.zeros(len(times))
    risks = []
    warnings = []
    if total["late"] > 0.5:
        warnings.append(
            "Not all sites follow people from time 0, so absolute risks omit the hazard before a site's first entry."
            " They are too low, unless all sites begin at the same time, and the risk is meant from then on."
        )
    counted = 0
    for index, time in enumerate(times):
        events = round(total["events"][index])
        if total["ended"][index] > 0.5:
            warnings.append(f"There is no risk at {time:g}: it is outside a site's follow-up. Change `risk_at`.")
            continue
        if not events or 0 < events - counted < min_cell:
            warnings.append(
                f"There is no risk at {time:g}: fewer than {min_cell} further events have occurred by then."
            )
            continue
        counted = events
        hazard = total["hazard"][index]
        baseline[index] = hazard / problem.rows
        if not 0 < factor < math.inf:
            continue
        slope = (total["slope"][index] - hazard * x)[problem.columns]
        error = None
        if covariance is not None and not problem.design.settings.ridge:
            error = math.sqrt(total["variance"][index] + slope @ covariance @ slope) / hazard
        risks.append(Risk(time=time, risk=_convert(baseline[index] * factor, error)))
        own = {site: each["hazard"][index] for site, each in sorted(by_site.items()) if fit.sites[site]}
        if len(own) > 1 and all(each >= 0 for each in own.values()):
            risks += [Risk(time=time, site=site, risk=_convert(each * factor, None)) for site, each in own.items()]
    return Risks(baseline, tuple(risks), profile, warnings)


def _convert(hazard: float, error: float | None) -> Estimate:
    """Return the risk of a cumulative hazard, given the standard error of its logarithm."""
    if error is None:
        return Estimate(value=-math.expm1(-hazard))
    lower, value, upper = (-math.expm1(-hazard * math.exp(min(side * _Z * error, 100))) for side in (-1, 0, 1))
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

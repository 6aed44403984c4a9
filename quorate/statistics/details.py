"""The results of a regression beyond its fit, its cohort and its validation. Each one may fail without the others."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

from quorate.core.errors import RecipeError
from quorate.core.settings import StudySettings
from quorate.statistics import Procedure, Statistic, cohort, survival
from quorate.statistics.checks.query import ProfileCounts, Profiles, ProfileSums, Verdicts
from quorate.statistics.curve_bounds import TOLERANCE
from quorate.statistics.disclosure.answers.exits import Grid
from quorate.statistics.grid_counts import GridTests
from quorate.statistics.inputs.design import Design
from quorate.statistics.log_rank import LogRankSums, compare_curves
from quorate.statistics.regression.absolute_risk import (
    BaselineBounds,
    BaselineHazards,
    Risks,
    bound_risks,
    estimate_risks,
)
from quorate.statistics.regression.fit import Fit
from quorate.statistics.regression.proportional_hazards import TimeTrends, check_proportional_hazards
from quorate.statistics.regression.refits import (
    build_refit_statistics,
    fit_unadjusted,
)
from quorate.statistics.regression.validation import _has_maximum
from quorate.statistics.results import Exclusion, HypothesisTest
from quorate.statistics.screening.procedure import Screening
from quorate.statistics.screening.ungrouped import Ungrouped
from quorate.statistics.selection import Removed

NOT_CHECKED = "The sites' data were not checked for other units and codes."


def build_statistics(
    design: Design, study: StudySettings, sites: int
) -> tuple[list[Statistic], list[Statistic], list[Statistic]]:
    """Return the statistics of the model's rows, those of the cohort's rows, and those that need no screening.

    Raises:
        RecipeError: If a setting does not fit the family.
    """
    schema = design.schema
    of_model = build_refit_statistics(design, bool(study.unadjusted))
    if design.family == "cox":
        of_model.append(TimeTrends(design))
    group = survival.find_group(schema, study)
    of_cohort: list[Statistic] = [] if group is None else [LogRankSums(schema, group)]
    start = design.settings.risk_from
    if start is not None and start not in (study.risk_at or ())[:-1]:
        problem = f"`risk_from = {start:g}` must be one of the times of `risk_at` in [study], and not the last"
        raise RecipeError(problem, "list it there")
    if study.risk_at:
        if design.family != "cox":
            problem = f"`risk_at` in [study] is a setting of Cox regression, but the family is {design.family}"
            raise RecipeError(problem, "leave it out")
        grid = Grid(schema, group)
        of_model += [BaselineHazards(design, study.risk_at), BaselineBounds(design, study.risk_at, grid)]
        if study.describe is False:  # otherwise, the curves have it
            of_cohort.append(GridTests(grid, sites))
    checks: list[Statistic] = [Profiles(schema), ProfileCounts(schema), ProfileSums(schema), Verdicts(schema)]
    return (
        of_model,
        of_cohort,
        [*checks, Removed(schema), Ungrouped(schema, cohort._list_groups(schema, study))],
    )


@dataclass
class Details:
    """The further results, which the procedures of `list_steps` fill in.

    Args:
        is_robust: Whether standard errors are robust even if everybody has one row.
    """

    fit: Fit
    is_robust: bool = False
    unadjusted: list[Fit] = field(default_factory=list)
    trends: list[HypothesisTest] = field(default_factory=list)
    log_rank: HypothesisTest | None = None
    risks: Risks | None = None
    exclusions: tuple[Exclusion, ...] = ()
    notes: list[str] = field(default_factory=list)

    def list_steps(
        self, design: Design, screening: Screening, study: StudySettings
    ) -> Iterator[tuple[str, Procedure[None]]]:
        """Yield the procedures with their results' names. Each must have run before the next one is taken.

        Args:
            design: The design as the sites know it; that of the fit has groups if its errors are robust.
        """
        min_cell = screening.tighten(study).min_cell
        if study.unadjusted:
            fitting = screening.run(fit_unadjusted(design, min_cell, self.is_robust))
            yield "unadjusted estimates", self._store("unadjusted", fitting)
        group = survival.find_group(design.schema, study)
        if group is not None:
            yield "log-rank test", self._store("log_rank", screening.run(compare_curves(design.schema, group)))
        if design.family != "cox" or not len(self.fit.model.problem.columns):
            return
        if not _has_maximum(self.fit.model):
            self.notes.append("Without a maximum of the likelihood, hazards are not tested, and there are no risks.")
            return
        if not design.settings.ridge:
            testing = screening.run(check_proportional_hazards(self.fit))
            yield "tests of proportional hazards", self._store("trends", testing)
        if not study.risk_at:
            return
        if design.recoding is None or not design.recoding.has_rules or min_cell == 1:
            yield "risks", self._store("risks", screening.run(estimate_risks(self.fit, study.risk_at, min_cell)))
        else:
            grid = Grid(design.schema, group)
            yield "risks", self._store("risks", screening.run(bound_risks(self.fit, study.risk_at, min_cell, grid)))
            self.notes.append(f"At sites with rules, absolute risks are within {TOLERANCE} of the pooled rows'.")

    def _store(self, name: str, procedure: Procedure[object]) -> Procedure[None]:
        setattr(self, name, (yield from procedure))

"""Linear, logistic, Poisson or Cox regression on the tables of all sites, with the estimates of their pooled rows.

Newton's method runs on the sums of the sites' gradients and Hessians, so it needs no learning rate. The run also
describes the cohort, and validates the model as [study] says.

Source: Wu, Jiang, Kim and Ohno-Machado, "Grid binary logistic regression (GLORE): building shared models without
sharing data", JAMIA 19(5), 2012.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Annotated, Any, Literal, NamedTuple

import torch
from torch import Tensor

from quorate.core.cluster import Seconds
from quorate.core.errors import RecipeError
from quorate.core.registry import ADDED
from quorate.core.settings import StudySettings
from quorate.core.warning_kinds import WarningText
from quorate.exchange.exchange import Exchange
from quorate.federated import Server
from quorate.federated.private_updates import find_privacy, keeps_results
from quorate.federated.statistics.catalog import build_statistics
from quorate.federated.statistics.checks import check_statistics
from quorate.federated.statistics.rounds import StatisticsRounds, StatisticsUnavailable
from quorate.programs import Plan, Traits, with_plan, with_traits
from quorate.statistics import Procedure
from quorate.statistics.checks.faults import list_faults
from quorate.statistics.checks.findings import Finding, check_data, drop_harmless
from quorate.statistics.cohort import Description
from quorate.statistics.details import Details
from quorate.statistics.disclosure.screening.plan_tests import build_scope
from quorate.statistics.log_rank import describe_test
from quorate.statistics.regression.fit import Fit, FittedModel, fit_regression
from quorate.statistics.regression.plan import list_models, plan_regression, read_settings
from quorate.statistics.regression.refits import add_robust_sums, needs_robust_errors
from quorate.statistics.regression.validation import list_schemes, validate
from quorate.statistics.regression.weights import _compute_shift, compute_parameters
from quorate.statistics.results import Validation
from quorate.statistics.screening.notes import NO_MEDIANS, list_notes
from quorate.statistics.screening.plans import describe_plan, describe_subgroup, require_intact_subgroup
from quorate.statistics.screening.procedure import screen
from quorate.statistics.screening.ungrouped import leave_out_ungrouped
from quorate.statistics.selection import count_exclusions
from quorate.tasks.columns.encoding import Feature
from quorate.tasks.records import Schema
from quorate.training.training import Training


class FittedStudy(NamedTuple):
    """The result of the program.

    Args:
        parameters: The parameters (d,) of the task's model.
        description: The cohort's table and survival curves; None if there are none.
        notes: Sentences on sites that are left out, and on results that are missing.
        warnings: Sentences on predictors that were merged or dropped to protect a few people.
        min_cell: The strictest `min_cell` of the recipe and the sites; None: the recipe's.
        details: The tests, risks and unadjusted estimates.
        findings: The findings of the checks of the data; None if a site has not answered, in a run before 0.10.
    """

    parameters: Tensor
    fit: Fit
    description: Description | None
    validations: Sequence[Validation]
    notes: Sequence[str]
    warnings: Sequence[WarningText] = ()
    min_cell: int | None = None
    details: Details | None = None
    findings: Sequence[Finding] | None = None


class StoppedStudy(NamedTuple):
    """The result of the program if the data have faults. The caller raises the error, since it can name the sites."""

    faults: Sequence[Finding]
    schema: Schema


def _plan(
    size: int, *, study: StudySettings, cohort: int | None = None, exchange: Exchange | None = None, **others: Any
) -> Plan:
    """Validate the cohort and the study's settings; return a federated `Plan` for a regression fit."""
    settings, models, cohort = read_settings(others), list_models(study, size), size if cohort is None else cohort
    if not 1 <= cohort <= size:
        raise RecipeError(f"`cohort` is a number of the {size} sites, at least 1; got {cohort}", "leave out `cohort`")
    if settings.site_effects and size == 1:
        raise RecipeError("`site_effects` needs at least 2 sites", "leave out `site_effects`")
    check_statistics(exchange, cohort)
    sites = "every site" if cohort == size else f"at least {cohort} of {size} sites"
    validations = ["on the rows of the fit", *[f"in {models.folds} folds"] * bool(models.folds)]
    validations += ["at each site without its rows"] * study.leave_one_site_out
    summary = (
        ("rounds", f"until the fit converges, at most {settings.max_rounds}, with {sites}"),
        ("validation", ", ".join(validations)),
    )
    return Plan(
        trainers=size,
        collective=False,
        federated=True,
        trains=False,
        workload="regression",
        summary=summary,
        sends_gradients=False,
    )


@with_traits(Traits(fits_regression=True, runs_in_loop=False))
@with_plan(_plan)
async def regression(
    server: Server,
    training: Training,
    exchange: Exchange,
    *,
    study: StudySettings,
    family: Literal["auto", "linear", "logistic", "poisson", "cox"] = "auto",
    reference: dict[str, str | int] | None = None,
    site_effects: bool = False,
    ridge: float = 0.0,
    ties: Literal["efron", "breslow"] = "efron",
    max_rounds: int = 50,
    robust: bool | None = None,
    small_sample_correction: Annotated[bool | None, ADDED] = None,
    from_time_zero: Annotated[bool, ADDED] = False,
    risk_from: Annotated[float | None, ADDED] = None,
    cohort: int | None = None,
    gathering: Seconds = 30.0,
    patience: Seconds = 600.0,
) -> FittedStudy | StoppedStudy:
    """Fit a regression to the complete rows of the task `table`, describe the cohort, and validate the model.

    Args:
        study: The recipe's [study].
        family: The kind of regression. "auto" is logistic for a target with two classes and linear for numbers; if the
            task has a `time`, it is Cox and Poisson regression, whose exposure is the time.
        reference: The category with which the others are compared, by column; by default the first in sorted order.
        site_effects: Whether each site has an intercept of its own, relative to the first invited site (in
            simulations, the largest). If a site has fewer than 10 rows, or fewer than `min_cell` people overall or with
            one outcome, the site effects and the intercept are withheld. Cox regression is always stratified by site.
        ridge: The weight of a penalty: ridge/2 times the squared coefficients of the standardised predictors is
            subtracted from the log-likelihood, as with `C = 1 / ridge` or `alpha = ridge` in scikit-learn.
            With a penalty, there are no p-values, and the intervals are not confidence intervals.
        ties: How Cox regression handles equal times.
        max_rounds: The largest number of rounds of the fit.
        robust: Whether standard errors are robust (sandwich estimator) although everybody has one row. None: only in
            Poisson regression. With `group` in [task], or if people have several rows, they are always cluster-robust.
        small_sample_correction: Whether robust standard errors are corrected for few groups, and have Student's
            intervals. None: with fewer than 50 groups, or fewer than 10 for each term.
        from_time_zero: Whether several rows of a group are all at risk from time 0 in a Cox regression without `entry`,
            as two eyes or the patients of a clinic are.
        risk_from: The time of `risk_at` in [study] from which the later risks count, for people who have had no event
            until then; None: time 0. It is needed if a site's follow-up begins later than 0.
        cohort: The number of sites with which the study begins; None: all.
        gathering: The seconds for which it then waits for the others.
        patience: The seconds for which a site is waited for, before the run stops and can be resumed.

    Raises:
        DataError: If no model can be fitted, for instance because no row is complete.
        NoClientsLeft: If a site stays away for `patience` seconds.
    """
    assert training.task.records is not None
    schema, initial = training.task.records.schema, training.initial()
    settings: dict[str, Any] = {"family": family, "reference": reference, "site_effects": site_effects, "ridge": ridge}
    settings |= {"ties": ties, "max_rounds": max_rounds, "robust": robust, "risk_from": risk_from}
    settings |= {"small_sample_correction": small_sample_correction, "from_time_zero": from_time_zero}
    settings["before_0_10"] = training.task.rules.before_0_10
    design, models = plan_regression(schema, settings, study, server.size)
    statistics = build_statistics(training, study, settings, server.size)
    rounds = StatisticsRounds(server, statistics, exchange, patience=patience, least=cohort, gathering=gathering)
    widths = [Feature.model_validate(each).width for each in training.task.settled["features"][:-1]]

    def to_parameters(model: FittedModel, details: Details | None = None) -> Tensor:
        """Convert a fitted regression into the flat parameters (d,) of the task's model."""
        baseline = torch.zeros(len(study.risk_at or ()), dtype=torch.float64)
        if details is not None and details.risks is not None:
            baseline = torch.from_numpy(details.risks.baseline) * math.exp(-_compute_shift(model))
        return torch.cat([torch.from_numpy(compute_parameters(model, widths)), baseline]).to(initial)

    def commit(model: FittedModel) -> None:
        """Commit a round of the fit, with the negative objective per row as its loss."""
        found = model.state.derivatives
        rounds.commit(math.nan if found is None else -found.objective / model.problem.rows, to_parameters(model))

    async def run_unless_withheld[T](result: str, procedure: Procedure[T]) -> T | None:
        """Run a procedure; if its statistics are unavailable, note the result and the reason, and return None."""
        try:
            return await rounds.run(procedure)
        except StatisticsUnavailable as error:
            missing.append(f"The study has no {result}: {error.problem}")
            return None

    missing = list[str]()
    rounds.restore(initial)
    scope = build_scope(design, models, bool(study.describe_by))
    screening = await rounds.run(screen(scope, study.min_cell, bool(study.medians)))
    screening = await rounds.run(leave_out_ungrouped(screening, study))
    min_cell = screening.tighten(study).min_cell
    recoding = screening.recoding
    require_intact_subgroup(scope, recoding)
    design = replace(design, recoding=recoding)

    checking = check_data(design.schema, min_cell, keeps_results(find_privacy(exchange)))
    if training.task.rules.before_0_10:
        findings = await run_unless_withheld("checks of the data", checking)
    else:
        findings = await rounds.run(checking)
    if findings is not None:
        findings = drop_harmless(findings, design)
    accepted = study.accept or ()
    lost = [Finding("left out", name, -1, False, cause) for name, cause in screening.list_lost_predictors().items()]
    faults = list_faults(findings or (), accepted) or list_faults(lost, accepted)  # other codes may be the cause
    if faults and not training.task.rules.before_0_10:
        return StoppedStudy(faults, design.schema)

    fit = await rounds.run(screening.run(fit_regression(design, models, min_cell, commit)))
    is_robust = needs_robust_errors(fit)
    fit = await rounds.run(screening.run(add_robust_sums(fit, is_robust)))
    details = Details(fit, is_robust)
    for result, step in details.list_steps(design, screening, study):
        await run_unless_withheld(result, step)
    description = None
    if study.describe is not False:
        test = "" if details.log_rank is None else describe_test(details.log_rank, len(fit.sites))
        has_repeats = fit.count("people") < fit.model.problem.rows
        result = "medians" if study.medians else "cohort table"
        description = await run_unless_withheld(result, screening.describe_cohort(study, test, has_repeats))
        if description is None and study.medians:  # the rest of the table needs no approval
            without_medians = study.model_copy(update={"medians": False})
            describing = screening.describe_cohort(without_medians, test, has_repeats)
            description = await run_unless_withheld("cohort table", describing)
            if description is not None:
                missing.append(NO_MEDIANS)
    if description is not None and schema._criteria:
        counting = count_exclusions(schema, description.cohort)
        details.exclusions = await run_unless_withheld("numbers of excluded rows", counting) or ()

    schemes = list_schemes(design, models, has_test_rows=fit.count("test_rows") > 0)
    if recoding is not None and not recoding.has_folds:
        schemes = [each for each in schemes if each.kind != "cross_validation"]
    validations = [await run_unless_withheld("validation", screening.run(validate(scheme, fit))) for scheme in schemes]
    found = [each for each in validations if each is not None]
    backwards = [Finding("reversed", schema.target.name, site) for each in found for site in each._reversed_sites]
    if faults := list_faults(backwards, accepted):
        return StoppedStudy(faults, design.schema)
    findings = None if findings is None else [*findings, *backwards]
    notes = [*describe_plan(schema), *describe_subgroup(schema), *rounds.notes, *missing, *details.notes]
    if recoding is not None:
        notes += list_notes(schema, recoding, models.folds)
    parameters = to_parameters(fit.model, details)
    warnings = screening.list_warnings(study)
    return FittedStudy(parameters, details.fit, description, found, notes, warnings, min_cell, details, findings)


regression.given = frozenset({"study"})  # type: ignore[attr-defined]  # no key of [program]

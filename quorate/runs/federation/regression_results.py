"""Writes the results of the program `regression` into its run's folder."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from torch import Tensor

from quorate.core.files import write_atomically
from quorate.core.run_facts import is_simulated
from quorate.core.warning_kinds import DataLimit, WarningText
from quorate.programs.regression import FittedStudy, StoppedStudy
from quorate.runs import run_folder
from quorate.runs.recipe.partitions import divides_by_owner
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.report.cohort_files import write_cohort_files
from quorate.runs.report.table_file import csv_text
from quorate.runs.validation.site_names import name_local_sites
from quorate.statistics.checks.faults import build_error, word_findings
from quorate.statistics.details import NOT_CHECKED, Details
from quorate.statistics.evaluation.alignment import align_with_cohort
from quorate.statistics.omissions import list_omissions
from quorate.statistics.regression.labels import Labels, list_names
from quorate.statistics.regression.proportional_hazards import warn_of_trends
from quorate.statistics.regression.summary import summarize_fit
from quorate.statistics.regression.weights import is_relative_to_medians
from quorate.statistics.results import Regression, Study, write_study
from quorate.tasks.columns import normalize_name
from quorate.tasks.records import Schema
from quorate.tasks.tabular.events import describe_event

if TYPE_CHECKING:
    from quorate.runs.open_run import OpenRun

COEFFICIENTS = "coefficients.csv"
_COLUMNS = ("term", "estimate", "std_error", "lower", "upper", "p_value", "variable", "category", "reference", "note")
_RELATIVE_TO_MEDIANS = (
    "Predicted hazards are relative to the median of each numeric predictor: relative to 0, they overflow."
)


def record_regression(run: OpenRun, result: FittedStudy | StoppedStudy, names: Mapping[int, str]) -> Tensor:
    """Write `study.json`, the CSV files and the entry `regression` of `run.json`, and return the parameters (d,).

    Args:
        names: The names of real sites by their numbers.

    Keys:
        family: "linear", "logistic", "poisson" or "cox".
        rows, events: the numbers of rows in the fit, and of events among them; null if that is withheld.
        converged: whether Newton's method has converged; false with complete separation.
        unfinished: true if `max_rounds` has ended the fit, whose model then does not predict; otherwise absent.
        coefficients: one entry per term, with the columns of `coefficients.csv`.
        warnings: separation, collinearity, missing values and other findings.
        validations: the pooled metrics with their 95 % intervals for each design, such as "cross_validation".
    """
    recipe = run.recipe
    is_local = is_simulated(run.facts) or bool(run.facts.get("here"))
    names = name_local_sites(recipe, run.training.task) if is_local else names
    found = require_fit(recipe, result, names)
    design = found.fit.model.problem.design
    schema = design.schema
    sites = {site: names.get(site, f"client {site}") for site in found.fit.sites}
    details = found.details or Details(found.fit)
    regression = _summarize(details, sites, found.min_cell or recipe.study.min_cell)
    on_data, unchecked = _word_checks(recipe, found, sites)
    on_event = describe_event(schema, recipe.tables["task"].get("event") is not None)
    warnings = (*on_data, *found.warnings, *regression.warnings, *_list_unused(recipe, schema))
    regression = regression.model_copy(update={"warnings": warnings})
    notes = [*on_event, *found.notes, *unchecked, *[_RELATIVE_TO_MEDIANS] * is_relative_to_medians(found.fit.model)]
    if is_local:
        notes += describe_random_sites(recipe)
    study = Study(
        sites=sites,
        target=schema.target.name,
        outcome=None if design._outcome is None else design._outcome.label,
        event=None if schema.event is None else schema.target.categories[schema.event],
        time=None if schema.time is None else schema.time.name,
        units=recipe.study.units,
        regression=regression,
        validations=tuple(found.validations),
        exclusions=details.exclusions,
        notes=tuple(notes),
        **({} if found.description is None else found.description._asdict()),
    )
    aligned = align_with_cohort(study)
    notes += list_omissions(aligned, schema, recipe.study, design.recoding, recipe.privacy._keeps_results)
    write_study(run.where, aligned.model_copy(update={"notes": tuple(notes)}))
    if study.cohort is not None:
        write_cohort_files(run.where, study)
    _write_tables(run.where, study, regression)
    kept = {"family", "rows", "events", "converged", "coefficients", "warnings"}
    measures = {each.design: each.pooled.model_dump(mode="json")["measures"] for each in study.validations}
    summary = regression.model_dump(mode="json", include=kept) | {"validations": measures}
    if found.fit.model.state.status == "running":
        summary["unfinished"] = True
    run_folder.update(run.where, {"regression": summary})
    return found.parameters


def require_fit(recipe: Recipe, result: FittedStudy | StoppedStudy, names: Mapping[int, str]) -> FittedStudy:
    """Return the program's result; raise `DataError` if the checks of the data have stopped the study."""
    if isinstance(result, StoppedStudy):
        raise build_error(result.faults, recipe.study.accept or (), names, result.schema)
    return result


def _summarize(details: Details, sites: Mapping[int, str], min_cell: int) -> Regression:
    """Return the result of the fit, with its unadjusted estimates, tests and risks."""
    regression = summarize_fit(details.fit, sites, min_cell)
    unadjusted = []
    for fit in details.unadjusted:
        of_sites = Labels(fit.model.problem, sites).name_variable(-1)
        terms = summarize_fit(fit, sites, min_cell).coefficients
        unadjusted += [each for each in terms if each.variable not in ("", of_sites)]
    tests = (*regression.tests, *details.trends, *filter(None, [details.log_rank]))
    warnings = [*regression.warnings, *warn_of_trends(details.trends)]
    if details.risks is not None:
        warnings += details.risks.warnings
        regression = regression.model_copy(update={"risks": details.risks.risks, "risk_profile": details.risks.profile})
    return regression.model_copy(update={"unadjusted": tuple(unadjusted), "tests": tests, "warnings": tuple(warnings)})


def _word_checks(recipe: Recipe, found: FittedStudy, sites: Mapping[int, str]) -> tuple[list[WarningText], list[str]]:
    """Return the warnings and the notes of the data checks."""
    if not recipe.federation.compare_data:
        return [], [NOT_CHECKED]
    if found.findings is None:  # only a study that began before 0.10 goes on without them
        return [DataLimit(NOT_CHECKED)], []
    return word_findings(found.findings, recipe.study.accept or (), sites, found.fit.model.problem.design.schema)


def _list_unused(recipe: Recipe, schema: Schema) -> list[WarningText]:
    """Return a warning if the task has left out predictors that the recipe lists."""
    used = {normalize_name(each.name) for each in schema.predictors}
    unused = [name for name in recipe.tables["task"].get("predictors") or () if normalize_name(name) not in used]
    why = "they have one value in all rows, or not all sites have them with the same kind of values"
    return [DataLimit(f"These `predictors` have no term, because {why}: {list_names(unused)}.")] if unused else []


def describe_random_sites(recipe: Recipe) -> list[WarningText]:
    """Return a warning if the sites of a simulation are not the owners of the rows."""
    name = recipe.tables["partition"]["name"]
    if divides_by_owner(recipe.tables, recipe.folder) or recipe.workers == 1:
        return []
    return [
        DataLimit(
            f"The {recipe.workers} sites are not real: [partition] `{name}` has distributed the rows. Results by site,"
            " site effects and the strata of Cox regression mean nothing."
        )
    ]


def _write_tables(run: Path, study: Study, regression: Regression) -> None:
    """Write a CSV file for each table that the study has."""
    risks = [
        (each.time, None if each.site is None else study.sites[each.site], *each.risk.model_dump().values())
        for each in regression.risks
    ]
    tables: dict[str, list[Sequence[object]]] = {
        COEFFICIENTS: _list_fields(regression.coefficients, _COLUMNS),
        "unadjusted.csv": _list_fields(regression.unadjusted, _COLUMNS),
        "tests.csv": _list_fields(regression.tests, ("test", "term", "statistic", "df", "p_value")),
        "exclusions.csv": _list_fields(study.exclusions, ("criterion", "rows")),
        "risks.csv": [("time", "site", "risk", "lower", "upper"), *risks],
    }
    for name, rows in tables.items():
        if len(rows) > 1 or name == COEFFICIENTS:
            write_atomically(run / name, csv_text(rows).encode())


def _list_fields(results: Sequence[object], names: Sequence[str]) -> list[Sequence[object]]:
    return [names, *([getattr(each, name) for name in names] for each in results)]

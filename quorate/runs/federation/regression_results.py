"""Writes the results of the program `regression` into its run's folder."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from torch import Tensor

from quorate.core._run_facts import is_simulated
from quorate.core.files import write_atomically
from quorate.runs import run_folder
from quorate.runs.federation.site_names import name_local_sites
from quorate.runs.recipe._partitions import divides_by_owner
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.report.cohort_files import write_cohort_files
from quorate.runs.report.table_file import csv_text
from quorate.statistics.evaluation.alignment import align_with_cohort
from quorate.statistics.regression.labels import list_names
from quorate.statistics.regression.summary import summarize_fit
from quorate.statistics.regression.weights import is_relative_to_medians
from quorate.statistics.results import Study, write_study
from quorate.tasks.columns import normalize_name
from quorate.tasks.records import Schema

if TYPE_CHECKING:
    from quorate.programs.regression import FittedStudy
    from quorate.runs.open_run import OpenRun

COEFFICIENTS = "coefficients.csv"
_COLUMNS = ("term", "estimate", "std_error", "lower", "upper", "p_value", "variable", "category", "reference", "note")
_RELATIVE_TO_MEDIANS = (
    "Predicted hazards are relative to the median of each numeric predictor: relative to 0, they overflow."
)


def record_regression(run: OpenRun, found: FittedStudy, names: Mapping[int, str]) -> Tensor:
    """Write `study.json`, the CSV files and the entry `regression` of `run.json`, and return the parameters (d,).

    Args:
        names: The names of real sites by their numbers.

    Keys:
        family: "linear", "logistic", "poisson" or "cox".
        rows, events: the numbers of rows in the fit, and of events among them; null if that is withheld.
        converged: whether Newton's method has converged; false with complete separation.
        coefficients: one entry per term, with the columns of `coefficients.csv`.
        warnings: separation, collinearity, missing values and other findings.
        validations: the pooled metrics with their 95 % intervals for each design, such as "cross_validation".
    """
    recipe, schema = run.recipe, found.fit.model.problem.design.schema
    is_local = is_simulated(run.facts) or bool(run.facts.get("here"))
    names = name_local_sites(recipe, run.training.task) if is_local else names
    sites = {site: names.get(site, f"client {site}") for site in found.fit.sites}
    regression = summarize_fit(found.fit, sites, found.min_cell or recipe.study.min_cell)
    warnings = (*found.warnings, *regression.warnings, *_list_unused(recipe, schema))
    regression = regression.model_copy(update={"warnings": warnings})
    notes = [*found.notes, *[_RELATIVE_TO_MEDIANS] * is_relative_to_medians(found.fit.model)]
    if is_local:
        notes += describe_random_sites(recipe)
    study = Study(
        sites=sites,
        target=schema.target.name,
        event=None if schema.event is None else schema.target.categories[schema.event],
        time=None if schema.time is None else schema.time.name,
        units=recipe.study.units,
        regression=regression,
        validations=tuple(found.validations),
        notes=tuple(notes),
        **({} if found.description is None else found.description._asdict()),
    )
    write_study(run.where, align_with_cohort(study))
    if study.cohort is not None:
        write_cohort_files(run.where, study)
    rows = [[getattr(each, name) for name in _COLUMNS] for each in regression.coefficients]
    write_atomically(run.where / COEFFICIENTS, csv_text([_COLUMNS, *rows]).encode())
    kept = {"family", "rows", "events", "converged", "coefficients", "warnings"}
    measures = {each.design: each.pooled.model_dump(mode="json")["measures"] for each in study.validations}
    summary = regression.model_dump(mode="json", include=kept) | {"validations": measures}
    run_folder.update(run.where, {"regression": summary})
    return found.parameters


def _list_unused(recipe: Recipe, schema: Schema) -> list[str]:
    """Return a warning if the task has left out predictors that the recipe lists."""
    used = {normalize_name(each.name) for each in schema.predictors}
    unused = [name for name in recipe.tables["task"].get("predictors") or () if normalize_name(name) not in used]
    why = "they have one value in all rows, or not all sites have them with the same kind of values"
    return [f"These `predictors` have no term, because {why}: {list_names(unused)}."] if unused else []


def describe_random_sites(recipe: Recipe) -> list[str]:
    """Return a warning if the sites of a simulation are not the owners of the rows."""
    name = recipe.tables["partition"]["name"]
    if divides_by_owner(recipe.tables, recipe.folder) or recipe.workers == 1:
        return []
    return [
        f"The {recipe.workers} sites are not real: [partition] `{name}` has distributed the rows. Results by site,"
        " site effects and the strata of Cox regression mean nothing."
    ]

"""Says in a study's summary what its tables and curves withhold or coarsen, and how to get it.

The sentences follow from the empty places of the results, whichever rule has left them empty.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from quorate.core.settings import StudySettings
from quorate.statistics import Disclosure
from quorate.statistics.advice import locate_min_cell
from quorate.statistics.cohort_layout import LEFT_OUT
from quorate.statistics.inputs.recoding import Recoding
from quorate.statistics.regression.labels import list_names
from quorate.statistics.results import Cell, Cohort, CohortColumn, CohortRow, Regression, Study, SurvivalCurve
from quorate.tasks.columns import normalize_name
from quorate.tasks.records import Schema


def list_omissions(
    study: Study, schema: Schema, settings: StudySettings, recoding: Recoding | None, keeps_results: bool = False
) -> list[str]:
    """Return notes on the results that are withheld or coarsened, apart from those that have a warning of their own."""
    min_cell = settings.min_cell if recoding is None else recoding.min_cell
    has_rules = recoding is not None and recoding.has_rules
    notes = list(_describe_curves(study.survival))
    if study.cohort is not None:
        notes += _describe_small_sites(study.cohort, has_rules)
    results = list(dict.fromkeys(_list_results(study, settings, recoding, keeps_results)))
    if results and min_cell > 1:
        notes.append(
            f"To protect groups of fewer than {min_cell} people, these results are withheld or coarsened:"
            f" {'; '.join(results)}. If the data need no protection, set `min_cell = 1` in"
            f" {locate_min_cell(schema, has_rules)}."
        )
    return notes


def _describe_curves(curves: Sequence[SurvivalCurve]) -> Iterator[str]:
    """Yield one note for all curves that lack the same values."""
    labels = dict[str, list[str]]()
    for curve in curves:
        if curve.omission:
            labels.setdefault(curve.omission, []).append(curve.label)
    for omission, names in labels.items():
        yield f"Survival of {list_names(names)}: {omission}"


def _describe_small_sites(table: Cohort, has_rules: bool) -> Iterator[str]:
    """Yield a note if whole columns of sites are withheld, which even `min_cell = 1` would not change."""
    sizes = table.rows[0].cells
    if any(column.site is not None and size.count is None for column, size in zip(table.columns, sizes, strict=True)):
        rule = ", or than its rule `min_people`" if has_rules else ""
        yield (
            "The cohort's table withholds the columns of some sites, because one has fewer than"
            f" {max(table.min_cell, Disclosure.min_people)} people{rule}. Include more of its people, or leave that"
            " site out."
        )


def _list_results(
    study: Study, settings: StudySettings, recoding: Recoding | None, keeps_results: bool
) -> Iterator[str]:
    """Yield the names of the results that `min_cell` has withheld or coarsened."""
    if study.cohort is not None:
        kinds = _list_kinds(study.cohort, settings)
        if study.cohort.by_group is not None:
            kinds += _list_kinds(study.cohort.by_group, settings)
        if recoding is not None and not recoding.has_outcome_columns:
            kinds.append("the outcome")
        if recoding is not None and not (recoding.describes_all_rows or recoding.has_rules):  # rules have a note on it
            kinds.append("incomplete rows")
        if kinds:
            yield f"{', '.join(dict.fromkeys(kinds))} in the cohort's table"
    if study.survival:
        yield "survival curves and numbers at risk"
    if any(each.rows is None for each in study.exclusions):
        yield "numbers of excluded rows"
    if study.regression is not None:
        yield from _list_results_of_model(study.regression, len(study.sites) > 1 and not keeps_results)
    for validation in study.validations:
        if "withheld" in validation.pooled.note:
            yield "some pooled metrics in `performance.csv`"
        if any("withheld" in each.note for each in validation.by_site.values()):
            yield "some metrics of single sites in `performance.csv`"


def _list_results_of_model(regression: Regression, expects_sites: bool) -> Iterator[str]:
    if regression.family != "linear" and regression.events is None:
        yield "the number of events"
    if any(each.note == "withheld" for each in regression.coefficients):
        yield "the intercept and the site effects"
    pooled = {each.time for each in regression.risks if each.site is None}
    by_site = {each.time for each in regression.risks if each.site is not None}
    if expects_sites and pooled != by_site:
        yield "risks by site"


def _list_kinds(table: Cohort, settings: StudySettings) -> list[str]:
    """Return the kinds of values that a table withholds or rounds."""
    found = set[str]()
    for row in table.rows:
        has_medians = _asks_for_medians(row, table, settings)
        for column, cell in zip(table.columns, row.cells, strict=True):
            if row.variable not in LEFT_OUT or column.outcome is None:  # left-out rows are never divided by outcome
                found.update(_judge_cell(row, column, cell, has_medians))
    return sorted(found)


def _judge_cell(row: CohortRow, column: CohortColumn, cell: Cell, has_medians: bool) -> Iterator[str]:
    if cell.count is None:
        yield "counts"
    if row.kind != "mean" or cell.count == 0:
        return
    if cell.mean is None or cell.count is None:  # without its count, a mean is rounded
        yield "means"
    if has_medians and column.site is None and cell.quartiles is None:
        yield "medians"


def _asks_for_medians(row: CohortRow, table: Cohort, settings: StudySettings) -> bool:
    """Return whether a row should have medians. A variable of zeros and ones has a row of counts instead."""
    if any(each.variable == row.variable and each.kind == "category" for each in table.rows):
        return False
    if isinstance(settings.medians, tuple):
        return normalize_name(row.variable) in map(normalize_name, settings.medians)
    return bool(settings.medians)

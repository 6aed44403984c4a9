"""The cohort's table and the Kaplan-Meier curves of a study as CSV files in the run's folder.

Each row has one cell of the table, or one time of a curve. A value that is withheld or undefined is empty.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from quorate.runs.report.page import write_text_file
from quorate.runs.report.table_file import csv_text
from quorate.statistics.results import Cell, Cohort, Study, SurvivalCurve

COHORT, SURVIVAL = "cohort.csv", "survival.csv"


def write_cohort_files(run: Path, study: Study) -> None:
    """Write `cohort.csv` and `survival.csv`, as far as the study has these results."""
    if study.cohort is not None:
        write_text_file(csv_text(_list_cells(study.cohort, study.sites)), run / COHORT)
        if study.cohort.by_group is not None:
            write_text_file(csv_text(_list_cells(study.cohort.by_group, study.sites)), run / "cohort_by_group.csv")
    if study.survival:
        write_text_file(csv_text(_list_points(study.survival)), run / SURVIVAL)


def _list_cells(cohort: Cohort, sites: Mapping[int, str]) -> Iterator[Sequence[object]]:
    """Yield the CSV header, and one row per cell of the cohort table."""
    has_quartiles = any(cell.quartiles for row in cohort.rows for cell in row.cells)
    more = ("lower_quartile", "median", "upper_quartile") if has_quartiles else ()
    divided_by = "group" if cohort.grouped_by else "outcome"
    yield "variable", "kind", "category", divided_by, "site", "count", "share", "mean", "std", *more
    for row in cohort.rows:
        for column, cell in zip(cohort.columns, row.cells, strict=True):
            site = None if column.site is None else sites.get(column.site, str(column.site))
            yield (
                row.variable,
                row.kind,
                row.category,
                column.group or column.outcome,
                site,
                cell.count,
                cell.share,
                _drop_false_decimal(cell.mean, cell),
                _drop_false_decimal(cell.std, cell),
                *(cell.quartiles or [None] * len(more)),
            )


def _drop_false_decimal(value: float | None, cell: Cell) -> float | None:
    """Return a rounded mean or deviation such as 8.0 as 8. They are rounded if the cell's count is withheld."""
    if value is not None and cell.count is None and value.is_integer():
        return int(value)
    return value


def _list_points(curves: Sequence[SurvivalCurve]) -> Iterator[Sequence[object]]:
    """Yield the CSV header, and one row per time point of each survival curve."""
    yield "curve", "time", "survival", "lower", "upper", "at_risk"
    for curve in curves:
        for time, estimate, at_risk in zip(curve.times, curve.survival, curve.at_risk, strict=True):
            yield curve.label, time, estimate.value, estimate.lower, estimate.upper, at_risk

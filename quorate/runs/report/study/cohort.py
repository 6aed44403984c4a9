"""The description of the cohort ("Table 1"), by outcome and by site."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby

from quorate.runs.report.study.measures import name_site
from quorate.runs.report.study.numbers import WITHHELD, count_decimals, format_number, format_percent
from quorate.runs.report.study.tables import Row, Table, Text
from quorate.statistics.results import Cell, Cohort, CohortColumn, CohortRow, Study

_COLUMNS = 5  # that fit on A4


def build_tables(study: Study, cohort: Cohort) -> list[Table]:
    """Build the cohort tables: overall and by outcome, and by site; each is split to fit the page."""
    of_sites = [i for i, column in enumerate(cohort.columns) if column.site is not None]
    others = [i for i in range(len(cohort.columns)) if i not in of_sites]
    caption = "Characteristics by outcome" if len(others) > 1 else "Characteristics"
    tables = [
        _build_table(study, cohort, caption, others),
        _build_table(study, cohort, "Characteristics by site", of_sites),
    ]
    groups = cohort.by_group
    if groups is not None:
        caption = f"Characteristics by {groups.grouped_by}"
        tables.insert(0, _build_table(study, groups, caption, range(len(groups.columns))))
    return [part for table in tables for part in table.split(_COLUMNS)]


def list_notes(cohort: Cohort, tables: Sequence[Table]) -> list[str]:
    """Return the footnotes of the tables."""
    texts = [text for table in tables for row in (table.heads, *(each.cells for each in table.rows)) for text in row]
    notes = ["SD: standard deviation."] if any(row.kind == "mean" for row in cohort.rows) else []
    if any(WITHHELD in part for text in texts for part in text):
        notes.append(f"{WITHHELD} Withheld to protect groups of fewer than {cohort.min_cell} people.")
    return [*notes, *cohort.notes]


def count_rows(cohort: Cohort) -> int | None:
    """Return the number of rows of the whole cohort; None if it is withheld."""
    sizes = next((row.cells for row in cohort.rows if row.kind == "rows"), ())
    return next(
        (cell.count for cell, column in zip(sizes, cohort.columns, strict=False) if column == CohortColumn()), None
    )


def _build_table(study: Study, cohort: Cohort, caption: str, chosen: Sequence[int]) -> Table:
    """Build a cohort table from the columns with the indices `chosen`."""
    sizes = next((row for row in cohort.rows if row.kind == "rows"), None)
    heads = [
        (_name_column(study, cohort.columns[i]), "" if sizes is None else f"n = {_format_count(sizes.cells[i], False)}")
        for i in chosen
    ]
    rows = []
    for variable, group in groupby((row for row in cohort.rows if row is not sizes), lambda row: row.variable):
        lines = [row for row in group if row.kind != "missing" or any(cell.count != 0 for cell in row.cells)]
        if variable == study.target and any(cohort.columns[i].outcome is not None for i in chosen):
            continue  # the headings say the same
        is_binary = [line.kind for line in lines[:2]] == ["mean", "category"]
        if is_binary and all(lines[0].cells[i].mean is None or lines[1].cells[i].count is not None for i in chosen):
            del lines[0]  # the counts say the same
        if lines and lines[0].kind in ("category", "missing"):
            rows.append(Row((variable, "n (%)"), kind="heading"))
        for line in lines:
            rows.append(_build_row(line, chosen, study.units.get(variable, "")))
            if any(line.cells[i].quartiles for i in chosen):
                rows.append(
                    Row(("median (quartiles)", ""), [_format_quartiles(line.cells[i]) for i in chosen], "member")
                )
    return Table(caption, "Characteristic", heads, rows)


def _name_column(study: Study, column: CohortColumn) -> str:
    """Return the heading of a cohort table's column from its site and outcome, or "All"."""
    names = [] if column.site is None else [name_site(study, column.site)]
    names += [] if column.outcome is None else [f"{study.target}: {column.outcome}"]
    return ", ".join(names) or column.group or "All"


def _build_row(row: CohortRow, chosen: Sequence[int], unit: str) -> Row:
    """Format a row of the cohort table as counts or as means (SD), for the chosen column indices."""
    if row.kind == "rows":
        return Row((row.variable, "n"), [(_format_count(row.cells[i], False), "") for i in chosen])
    if row.kind != "mean":
        label = "missing" if row.kind == "missing" else row.category
        return Row((label, ""), [(_format_count(row.cells[i]), "") for i in chosen], "member")
    spread = max((cell.std or abs(cell.mean or 0.0) for cell in row.cells), default=0.0)
    decimals = count_decimals(spread, 2) if spread >= 100 else max(1, count_decimals(spread, 2))
    cells = [_format_mean(row.cells[i], decimals) for i in chosen]
    return Row((row.variable, f"{unit}, mean (SD)" if unit else "mean (SD)"), cells)


def _format_count(cell: Cell, with_share: bool = True) -> str:
    """Format a cell's count, optionally with its percentage, or mark the count as withheld."""
    if cell.count is None:
        return WITHHELD
    return (
        f"{cell.count:,} ({format_percent(cell.share)})" if with_share and cell.share is not None else f"{cell.count:,}"
    )


def _format_quartiles(cell: Cell) -> Text:
    """Format a cell as its median, with the other quartiles below."""
    if cell.quartiles is None:
        return WITHHELD, ""
    decimals = count_decimals(cell.quartiles[2] - cell.quartiles[0] or abs(cell.quartiles[1]), 2)
    lower, median, upper = (format_number(each, max(1, decimals)) for each in cell.quartiles)
    return median, f"{lower} to {upper}"


def _format_mean(cell: Cell, decimals: int) -> Text:
    """Format a cell as "mean (SD)", marking missing and withheld values."""
    if cell.mean is None:
        return "no values" if cell.count == 0 else WITHHELD, ""
    write = format_number if cell.count is not None else _format_rounded
    spread = WITHHELD if cell.std is None else write(cell.std, decimals)
    return f"{write(cell.mean, decimals)} ({spread})", ""


def _format_rounded(value: float, most_decimals: int) -> str:
    """Format a value that was rounded coarsely, so that zeros at its end mean nothing."""
    decimals = next((each for each in range(most_decimals) if round(value, each) == value), most_decimals)
    return f"\N{ALMOST EQUAL TO}{format_number(value, decimals)}"

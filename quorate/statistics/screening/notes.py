"""Says in a study's results what its screening has changed."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from quorate.core.settings import StudySettings
from quorate.core.warning_kinds import DataLimit, Expense, WarningText
from quorate.statistics import cohort, survival
from quorate.statistics.advice import locate_min_cell, name_screened_terms, name_setting
from quorate.statistics.inputs.recoding import Recoding
from quorate.statistics.regression.labels import list_names
from quorate.statistics.results import Cohort, CohortRow
from quorate.tasks.data_gate.column_settings import toml_key
from quorate.tasks.records import Schema, Variable

NO_MEDIANS = (
    "Medians and quartiles are withheld. Each is one person's value, so a site with rules needs its operator's"
    " approval. Its log has the command `quorate federation approve` for it; then `quorate federation repeat` gives"
    " them."
)
GROUPED_MEDIANS = DataLimit(
    "Medians and quartiles are approximate: the study began with sites of version 0.6, which counted the values of"
    " groups of people. For exact ones, run the study again."
)


def list_changes(schema: Schema, recoding: Recoding, causes: Mapping[int, Sequence[str]]) -> Iterator[WarningText]:
    """Yield a warning for each column that was dropped, or has merged categories."""
    for index, reasons in sorted(causes.items()):
        variable = schema.predictors[index]
        because = ", and ".join(reasons)
        if recoding.is_dropped(index):
            hint = _suggest_keeping(variable, schema)
            yield DataLimit(f"`{variable.name}` is left out, because {because}. No result is adjusted for it. {hint}")
            continue
        names = (*variable.categories, cohort.OTHER)
        merges = []
        for kept in recoding.list_kept(index):
            joined = [name for level, name in enumerate(names) if level != kept == recoding.levels[index][level]]
            if joined:
                merges.append(f"`{variable.name}[{names[kept]}]` includes {list_names(joined)}")
        hint = _suggest_merging(variable, schema._section)
        yield Expense(f"`{variable.name}` has merged categories, because {because}: {'; '.join(merges)}. {hint}")


def describe_dropped(schema: Schema, recoding: Recoding, causes: Mapping[int, Sequence[str]]) -> dict[int, str]:
    """Return the cause and the remedy for each predictor that was dropped, by its index."""
    return {
        index: f"`{schema.predictors[index].name}` would be left out, because {', and '.join(reasons)}. No result would"
        f" be adjusted for it. {_suggest_keeping(schema.predictors[index], schema)}"
        for index, reasons in sorted(causes.items())
        if recoding.is_dropped(index)
    }


def list_lost_groups(schema: Schema, settings: StudySettings, recoding: Recoding | None) -> Iterator[WarningText]:
    """Yield a warning for each result that is missing because the column of its groups was dropped."""
    results = {"curves_by": "are no curves and no log-rank test", "describe_by": "is no table"}
    for setting, result in results.items():
        name = getattr(settings, setting)
        if name and recoding is not None and recoding.is_dropped(survival._find_categories(schema, name, setting)):
            yield Expense(f"There {result} by `{name}` (`{setting}`), because that column is left out.")


def _suggest_keeping(variable: Variable, schema: Schema) -> str:
    section = schema._section
    if len(variable.categories) > 2:
        return (
            f"To keep it, select categories with `rows = {{{toml_key(variable.name)} = [...]}}` in [{section}], or let"
            " the sites join some with `values` in site.toml."
        )
    return (
        f"To keep it, remove a column that is named with it, if any, from {name_screened_terms(schema)}, or lower the"
        " limit that is named."
    )


def _suggest_merging(variable: Variable, section: str) -> str:
    key = toml_key(variable.name)
    if variable._order:
        return f"To exclude categories instead, select the others with `rows = {{{key} = [...]}}` in [{section}]."
    return (
        f"To merge neighbours instead, list all categories in their order as `{key} = [...]`"
        f" below [{section}.categories]."
    )


def list_notes(schema: Schema, recoding: Recoding, folds: int) -> Iterator[str]:
    """Yield sentences on what sites with rules do without telling whether it has changed anything, and on folds."""
    if not recoding.has_folds:
        remedy = f"Choose fewer {name_setting(schema, 'folds')}." if folds > 2 else "Include more people."
        yield (
            "There is no cross-validation, because a fold's sums would rest on a few people or sites (the sites' rules"
            f" `min_pair`, `min_sites` and `max_leverage`). {remedy}"
        )
    if not recoding.has_rules:
        return
    hosts = []
    for index, variable in enumerate(schema.predictors):
        unlisted = len(variable.categories)
        if unlisted and recoding.is_merged(index, unlisted) and not recoding.is_dropped(index):
            hosts.append(f"{variable.name}[{variable.categories[recoding.levels[index][unlisted]]}]")
    if hosts:
        yield (
            f"If a few people have a category that is not shown, they are counted with {list_names(hosts)}. To count"
            f" them with a neighbour, list all categories in their order below [{schema._section}.categories]."
        )
    if recoding.min_cell > 1:
        yield (
            "Incomplete rows are left out. Each site rounds the number of rows that it leaves out down to a multiple of"
            f" {recoding.min_cell}, so a few may go unreported."
        )


def relabel_description(
    found: cohort.Description, schema: Schema, settings: StudySettings, recoding: Recoding, warnings: Sequence[str]
) -> cohort.Description:
    """Return the description of recoded rows without what was dropped, and with the names of merged categories."""
    table = found.cohort
    rows = [_relabel_row(row, schema, recoding) for row in table.rows]
    first_note, *other_notes = table.notes
    if not recoding.describes_all_rows:
        first_note = (
            "The table describes the complete rows that are not held out, since a difference to all rows could reveal"
            " a few people. Percentages are of a column's rows."
        )
    notes = (first_note, *other_notes, *warnings)
    table = table.model_copy(update={"rows": tuple(filter(None, rows)), "notes": notes})
    if table.by_group is not None:
        table = table.model_copy(update={"by_group": _relabel_groups(table.by_group, schema, recoding)})
    if not recoding.has_outcome_columns:
        table = _remove_outcomes(table, schema, recoding.has_rules)

    curves = list(found.survival[:1])
    group = survival.find_group(schema, settings)
    if group is not None and not recoding.is_dropped(group):
        for curve in found.survival[1:]:
            curves.append(curve.model_copy(update={"label": _name_merged(schema, recoding, group, curve.label)}))
    return cohort.Description(table, tuple(curves))


def _relabel_groups(table: Cohort, schema: Schema, recoding: Recoding) -> Cohort | None:
    """Return the table by groups with the names after the recoding; None if its column is dropped."""
    index = [each.name for each in schema.predictors].index(table.grouped_by)
    if recoding.is_dropped(index):
        return None
    names = {each: _name_merged(schema, recoding, index, each) for each in schema.predictors[index].categories}
    columns = [each.model_copy(update={"group": names.get(each.group or "", each.group)}) for each in table.columns]
    rows = filter(None, (_relabel_row(row, schema, recoding) for row in table.rows))
    return table.model_copy(update={"columns": tuple(columns), "rows": tuple(rows)})


def _relabel_row(row: CohortRow, schema: Schema, recoding: Recoding) -> CohortRow | None:
    """Return a row of the cohort's table under its name after the recoding; None if it is gone."""
    names = [each.name for each in schema.predictors]
    if row.kind == "rows" or row.variable not in names:
        return row
    index = names.index(row.variable)
    if recoding.is_dropped(index):
        return None
    if row.kind != "category" or row.category not in schema.predictors[index].categories:
        return row
    name = _name_merged(schema, recoding, index, row.category)
    return row.model_copy(update={"category": name}) if name else None


def _name_merged(schema: Schema, recoding: Recoding, predictor: int, category: str) -> str:
    """Return the listed categories that are counted as one, such as "III or IV"; "" if it is counted as another."""
    level = schema.predictors[predictor].categories.index(category)
    return " or ".join(recoding.list_members(schema, predictor, level))


def _remove_outcomes(table: Cohort, schema: Schema, has_rules: bool) -> Cohort:
    """Return the table without the rows and columns of the outcome, which the sites have not sent."""
    kept = [place for place, column in enumerate(table.columns) if column.outcome is None]
    rows = [
        row.model_copy(update={"cells": tuple(row.cells[place] for place in kept)})
        for row in table.rows
        if row.kind == "rows" or row.variable != schema.target.name
    ]
    note = (
        f"`{schema.target.name}` is not described, because one of its values has fewer than {table.min_cell} people,"
        f" overall or in a category (`min_cell` in {locate_min_cell(schema, has_rules)})."
    )
    columns = tuple(table.columns[place] for place in kept)
    return table.model_copy(update={"columns": columns, "rows": tuple(rows), "notes": (*table.notes, note)})

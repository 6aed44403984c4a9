"""Describe the rows of a study ("Table 1"): all together, by outcome and by site, with Kaplan-Meier curves.

`build_statistics` returns what the sites compute, and `describe` is the server's half. The table takes two queries, and
the curves a few more. `quorate.statistics.suppression` explains what is withheld.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from itertools import compress
from typing import NamedTuple

import numpy as np

from quorate.core.settings import StudySettings
from quorate.statistics import Answers, Arrays, Procedure, Query, Statistic, late_entry, survival
from quorate.statistics.base import Renamed, add_prefix
from quorate.statistics.cohort_counts import NO_COLUMN, CohortCells, CohortSums, Layout
from quorate.statistics.cohort_groups import PREFIX, Grouping, find_grouping
from quorate.statistics.cohort_layout import LEFT_OUT, MOST_OUTCOMES
from quorate.statistics.log_rank import LogRankSums, compare_curves, describe_test
from quorate.statistics.quartiles import CountsBelow, choose_variables, find_quartiles
from quorate.statistics.results import Cell, Cohort, CohortColumn, CohortRow, SurvivalCurve
from quorate.statistics.suppression import CellRule, Mask, reveals_small_count, round_coarsely, withhold_means
from quorate.tasks.columns import ByName
from quorate.tasks.records import Floats, Schema

OTHER = "(other)"
"""The name of the row with the categories that `Variable.categories` lacks."""
_OWN_TEST = "cohort."  # the prefix of the log-rank test of a study without a regression
_CONSTANT = 1e-10  # variance, relative to the mean square, that only rounding errors explain


class Description(NamedTuple):
    """The values of `Study.cohort` and `Study.survival`."""

    cohort: Cohort
    survival: tuple[SurvivalCurve, ...]


def build_statistics(schema: Schema, settings: StudySettings, sites: int) -> list[Statistic]:
    """Return the statistics that `describe` asks for.

    Args:
        sites: The recipe's `workers`; all sites have lower numbers.

    Raises:
        RecipeError: If `times` or `curves_by` don't fit the task.
    """
    layout = Layout(schema)
    table: list[Statistic] = [CohortSums(layout, settings.min_cell), CohortCells(layout, settings.min_cell, sites)]
    with_medians = choose_variables(layout, settings)
    if with_medians:
        table.append(CountsBelow(layout, with_medians))
    grouping = find_grouping(schema, settings)
    if grouping is not None:
        table.append(Renamed(CohortSums(grouping.layout, settings.min_cell), PREFIX, grouping.view))
        table.append(Renamed(CountsBelow(grouping.layout, tuple(filter(None, with_medians))), PREFIX, grouping.view))
    if schema.entry is not None and survival.has_curves(schema):
        table.append(late_entry.EntryCounts(schema, settings))
    curves = survival.build_statistics(schema, settings, sites)
    group = survival.find_group(schema, settings)
    if group is not None:
        curves.append(Renamed(LogRankSums(schema, group, is_screened=False), _OWN_TEST))
    return table + curves


def _list_groups(schema: Schema, settings: StudySettings) -> tuple[int, ...]:
    """Return the indices of the predictors by which the curves or a table are divided."""
    named = {"curves_by": settings.curves_by, "describe_by": settings.describe_by}
    return tuple(survival._find_categories(schema, name, setting) for setting, name in named.items() if name)


def describe(
    schema: Schema,
    settings: StudySettings,
    sites: int,
    *,
    has_rules: bool = False,
    _test: str = "",
    _has_repeats: bool = False,
) -> Procedure[Description]:
    """Describe all rows of the sites, held-out ones included. The arguments are those of `build_statistics`.

    Args:
        has_rules: Whether a site has rules, and so counts for the curves only in periods with enough people.
        _test: A sentence on the exact log-rank test, if a regression has computed it.
        _has_repeats: Whether a regression has found people with several rows, as a site's rule `person` may show.
    """
    layout, rule = Layout(schema), CellRule(settings.min_cell, schema.has_groups)
    sums = yield Query(CohortSums.name, {})
    pooled = _read_sums(layout, rule, sums.total)
    plan = _plan_sites(layout, rule, pooled, sums, sites)
    own = yield Query(CohortCells.name, plan.arguments)
    numbers = sorted(own.by_site)
    by_site = _Columns(*(np.stack([own.by_site[each][name] for each in numbers]) for name in _Columns._fields))
    overall = _withhold_pooled(layout, rule, pooled, plan, by_site)
    has_column = np.array([sums.by_site[each]["flags"][-1] != NO_COLUMN for each in numbers])
    columns = _Columns(*(np.concatenate([a, b[has_column]]) for a, b in zip(overall, by_site, strict=True)))
    quartiles = yield from find_quartiles(layout, choose_variables(layout, settings), settings.min_cell)
    notes = list(_list_notes(layout, settings.min_cell, columns, pooled.rows[0] > 0))
    grouping = find_grouping(schema, settings)
    by_group = None
    if grouping is not None:
        by_group = yield from _describe_groups(grouping, rule, plan, by_site, quartiles)
    cohort = Cohort(
        columns=(
            CohortColumn(),
            *(CohortColumn(outcome=each) for each in layout.outcomes),
            *(CohortColumn(site=each) for each in compress(numbers, has_column)),
        ),
        rows=tuple(_list_rows(layout, columns, pooled, quartiles)),
        min_cell=settings.min_cell,
        notes=tuple(notes),
        by_group=by_group,
    )
    if not survival.has_curves(schema):
        return Description(cohort, ())
    group = survival.find_group(schema, settings)
    groups = None if group is None else layout.parts[len(layout.variables) - len(schema.predictors) + group]
    shown = survival.ShownCounts(
        total=bool(np.isfinite(overall.totals[0, 0])),
        events=bool(np.isfinite(overall.totals).all()),
        group_totals=np.ones(1, dtype=bool) if groups is None else np.isfinite(overall.rows[0, groups]),
        group_events=np.isfinite((overall.totals if groups is None else overall.rows[:, groups]).sum(axis=0)),
    )
    if group is not None and not (_test or has_rules) and shown.group_totals.all():
        test = yield from add_prefix(compare_curves(schema, group), _OWN_TEST)
        _test = "" if test is None else describe_test(test, len(numbers))
    is_dependent = _has_dependent_rows(schema, pooled) if schema.has_groups else _has_repeats
    is_coarse = has_rules and settings.min_cell > 1
    if schema.entry is None or is_coarse:
        has_test = bool(_test) or (is_dependent and not is_coarse)
        estimating = survival.estimate_curves(schema, settings, shown, has_rules=has_rules, _has_test=has_test)
    else:
        estimating = late_entry.estimate_curves(schema, settings, shown)
    curves = yield from estimating
    whole, *others = map(survival.remove_intervals, curves) if is_dependent else curves
    return Description(cohort, (whole.model_copy(update={"note": f"{whole.note} {_test}".strip()}), *others))


def _has_dependent_rows(schema: Schema, pooled: _Pooled) -> bool:
    """Return whether people have several rows, other than successive periods with one event at most."""
    assert schema.event is not None
    rows, people = pooled.totals[0 if schema.entry is None else 1 + schema.event]
    return bool(rows > people)


def _describe_groups(
    grouping: Grouping, rule: CellRule, plan: _Plan, by_site: _Columns, overall: Mapping[int, Floats]
) -> Procedure[Cohort]:
    """Describe the predictors by group, and withhold what the main table withholds.

    Args:
        overall: The quartiles of the main table.
    """
    layout = grouping.layout
    main = Layout(grouping.schema)
    first_predictor = len(main.variables) - len(main.schema.predictors)

    def replace_outcome(cells: np.ndarray) -> np.ndarray:
        """Return cells (..., size) of the main table with those of the groups in place of the outcome's."""
        groups = cells[..., main.parts[first_predictor + grouping.index]]
        return np.concatenate([groups, np.zeros_like(groups[..., :2]), cells[..., main.parts[0].stop :]], axis=-1)

    pooled = _read_sums(layout, rule, (yield Query(PREFIX + CohortSums.name, {})).total)
    plan = replace(plan, cells=replace_outcome(plan.cells))
    columns = _withhold_pooled(layout, rule, pooled, plan, by_site._replace(rows=replace_outcome(by_site.rows)))
    for index in _list_binary(layout, pooled):
        present = pooled.rows[:, layout.parts[index].start]
        ones = pooled.means[:, index, 0] * present
        if rule.is_small(np.append(ones, present - ones)).any():
            columns.means[1:, index] = np.nan
    quartiles = yield from add_prefix(find_quartiles(layout, tuple(filter(None, overall)), rule.min_cell), PREFIX)
    for index, each in quartiles.items():
        each[0] = overall[index][0]

    name = layout.schema.target.name
    described = {each.name for each in layout.schema.predictors} - {name}
    kept = np.flatnonzero(pooled.totals[:, 0] > 0)
    rows = [
        row.model_copy(update={"cells": tuple(row.cells[place] for place in kept)})
        for row in _list_rows(layout, columns, pooled, quartiles)
        if row.variable in described or (row.kind == "rows" and row.variable not in LEFT_OUT)
    ]
    heads = [CohortColumn(), *(CohortColumn(group=each) for each in layout.outcomes)]
    return Cohort(
        columns=tuple(heads[each] for each in kept), rows=tuple(rows), min_cell=rule.min_cell, grouped_by=name
    )


class _Columns(NamedTuple):
    """Columns of the table, with NaN for what is withheld; see `CohortCells.own_shapes`."""

    totals: Floats
    rows: Floats
    means: Floats


@dataclass(frozen=True)
class _Pooled:
    """The pooled columns before anything is withheld, with the result of `CellRule.flag_mean` for each mean."""

    totals: Floats
    rows: Floats
    people: Floats
    means: Floats
    mean_flags: Floats


@dataclass(frozen=True)
class _Plan:
    """The arguments of the second query, and the pooled cells and means that are withheld to protect single sites."""

    arguments: Arrays
    cells: Mask
    means: Mask
    is_closed: bool


def _read_sums(layout: Layout, rule: CellRule, total: Arrays) -> _Pooled:
    """Convert the first query's total into pooled counts, means and standard deviations."""
    rows = total["rows"].round()
    means = np.full((len(rows), len(layout.parts), 2), np.nan)
    flags = np.zeros(means.shape[:2])
    for place, index in enumerate(layout.numeric):
        variable = layout.variables[index]
        for column in np.flatnonzero(rows[:, layout.parts[index].start] > 0):
            count, (first, second) = rows[column, layout.parts[index].start], total["moments"][column, place]
            squares = max(second - first**2 / count, 0.0)
            flag = rule.flag_mean(total["buckets"][column, place])
            if flag == 1 and squares <= _CONSTANT * (second + count):
                squares = 0.0
            elif flag == 1 and rule.min_cell > 1:  # values share a bucket, so that their counts are not known
                flag = np.nan
            std = variable.scale * np.sqrt(squares / (count - 1)) if count > 1 else np.nan
            means[column, index], flags[column, index] = (variable.center + variable.scale * first / count, std), flag
    return _Pooled(total["totals"].round(), rows, total.get("people", rows).round(), means, flags)


def _plan_sites(layout: Layout, rule: CellRule, pooled: _Pooled, sums: Answers, sites: int) -> _Plan:
    """Decide which cells each site withholds besides its small counts, so that no difference reveals another site's."""
    numbers = sorted(sums.by_site)
    flags = np.stack([sums.by_site[each]["flags"] for each in numbers])
    closed = np.isnan(flags[:, -1]) | (flags[:, -1] == NO_COLUMN)
    has_rows = (flags[:, layout.parts[0]] != 0).any(axis=1)
    is_closed = bool(rule.is_small(pooled.totals[0, 1]))
    if closed.any():
        if (partners := has_rows & ~closed).any():  # the one that withholds most anyway
            closed[np.argmax(np.where(partners, np.isnan(flags).sum(axis=1), -1))] = True
        is_closed |= bool(closed.sum() < 2)
    shapes = CohortCells(layout, rule.min_cell, sites).argument_shapes
    arguments = {name: np.zeros(shape) for name, shape in shapes.items()}
    arguments["closed"][numbers] = closed
    cells, means = np.zeros(layout.size, dtype=bool), np.zeros(len(layout.parts), dtype=bool)
    for index, part in enumerate(layout.parts):
        rectangle = rule.complete_rectangle(flags[:, part], pooled.people[0, part], closed)
        arguments["counts"][numbers, index], arguments["cells"][part], cells[part] = rectangle
    for index, own in zip(layout.numeric, flags[:, layout.size : -1].T, strict=True):
        flag, std = pooled.mean_flags[0, index], pooled.means[0, index, 1]
        arguments["means"][numbers, index] = withhold_means(own, flag, closed)
        has_extreme_value = (own < 0).any()
        means[index] = has_extreme_value or np.isnan(flag) or (np.isnan(own).any() and (own != 0).sum() == 1)
        arguments["spread"][index] = 2.0 ** np.round(np.log2(std)) if std > 0 and not means[index] else 0.0
    return _Plan(arguments, cells, means, is_closed)


def _withhold_pooled(layout: Layout, rule: CellRule, pooled: _Pooled, plan: _Plan, by_site: _Columns) -> _Columns:
    """Return the table's columns for all rows and for each outcome, with NaN in cells that must be withheld."""
    classes = len(layout.outcomes)
    closed = np.append(False, plan.cells[:classes]) | plan.is_closed
    totals = np.where(closed[:, None], np.nan, pooled.totals)
    rows = np.where(closed[:, None], np.nan, pooled.rows)
    rows[0, plan.cells] = np.nan
    rows[1:, layout.parts[-len(LEFT_OUT)].start :] = np.nan

    def add_totals(counts: Floats, sizes: Floats, pooled_cells: slice) -> Floats:
        """Extend a table of counts with a last row of pooled counts and a last column of group sizes."""
        return np.column_stack([np.vstack([counts, rows[0, pooled_cells]]), np.append(sizes, totals[0, 0])])

    for part in layout.parts[1 : len(layout.variables)] if classes else ():
        people = pooled.people[1:, part]
        # Closed columns are known together, as the difference between all rows and the other outcomes.
        of_closed = people[closed[1:]]
        together = of_closed.max(axis=0, initial=0) if rule.has_groups else of_closed.sum(axis=0)
        hidden = np.any([plan.cells[part], *map(rule.withhold, [*people[~closed[1:]], together])], axis=0)
        rows[1:, part][:, hidden] = np.nan
        tables = [
            add_totals(by_site.rows[:, part], by_site.totals[:, 0], part),
            add_totals(rows[1:, part], totals[1:, 0], part),
            add_totals(by_site.rows[:, :classes], by_site.totals[:, 0], slice(classes)),
        ]
        for table in tables[:2]:  # the table has no row for a cell that is empty everywhere, which says so
            table[:, :-1][:, pooled.rows[0, part] == 0] = 0
        if not plan.is_closed and reveals_small_count(tables[0], tables[1], tables[2], rule.min_cell):
            rows[1:, part] = np.nan
    means = pooled.means.copy()
    for index in layout.numeric:
        flags = pooled.mean_flags[:, index]
        hidden = np.append(False, withhold_means(flags[1:], flags[0], closed[1:])) | plan.means[index] | closed
        means[hidden, index] = np.nan
        for column in np.flatnonzero(~hidden & np.isnan(rows[:, layout.parts[index].start]) & (flags > 0)):
            mean, std = means[column, index]
            least_step = rule.min_cell * np.fmax(std, plan.arguments["spread"][index]) / totals[column, 0]
            means[column, index] = round_coarsely(mean, std, least_step)
    return _Columns(totals, rows, means)


def _list_binary(layout: Layout, pooled: _Pooled) -> Iterator[int]:
    """Yield the variables whose values are 0 and 1: their sum is whole, and equals the sum of their squares."""
    for index in layout.numeric:
        count = pooled.rows[0, layout.parts[index].start]
        mean, std = pooled.means[0, index]
        ones = np.round(mean * count)
        if std > 0 and np.allclose([mean * count, std**2 * (count - 1) + mean**2 * count], ones, rtol=1e-9):
            yield index


def _list_rows(
    layout: Layout, columns: _Columns, pooled: _Pooled, quartiles: Mapping[int, Floats]
) -> Iterator[CohortRow]:
    """Yield the rows of the table."""
    occurs = pooled.rows[0] > 0
    binary = set(_list_binary(layout, pooled))

    def build_counts(counts: Floats, with_shares: bool = True) -> tuple[Cell, ...]:
        """Return a table cell for each count, optionally with its share of the column's total."""
        shares = counts / np.where(with_shares & (columns.totals[:, 0] > 0), columns.totals[:, 0], np.nan)
        return tuple(Cell(count=_to_int(a), share=_to_float(b)) for a, b in zip(counts, shares, strict=True))

    yield CohortRow(variable="rows", kind="rows", cells=build_counts(columns.totals[:, 0], False))
    if layout.schema.has_groups:
        yield CohortRow(variable="people", kind="rows", cells=build_counts(columns.totals[:, 1], False))
    for index, (variable, part) in enumerate(zip(layout.variables, layout.parts, strict=False)):
        name, counts = variable.name, columns.rows[:, part].T
        if not variable.categories:
            cells = [
                Cell(count=_to_int(count), mean=_to_float(mean), std=_to_float(std))
                for count, (mean, std) in zip(counts[0], columns.means[:, index], strict=True)
            ]
            for place, each in enumerate(() if index in binary else quartiles.get(index, ())):
                if cells[place].mean is not None and np.isfinite(each).all():
                    cells[place] = cells[place].model_copy(update={"quartiles": tuple(each.tolist())})
            yield CohortRow(variable=name, kind="mean", cells=tuple(cells))
        if index in binary:
            is_exact = np.isfinite(counts).all(axis=0)
            ones = np.where(is_exact, counts[0] * columns.means[:, index, 0], np.nan).round()
            yield CohortRow(variable=name, kind="category", category="1", cells=build_counts(ones))
        categories = (*variable.categories, *[OTHER] * bool(variable.categories and occurs[part][-2]))
        for category, each in zip(categories, counts, strict=False):
            yield CohortRow(variable=name, kind="category", category=category, cells=build_counts(each))
        if occurs[part][-1]:
            yield CohortRow(variable=name, kind="missing", cells=build_counts(counts[-1]))
    for name, part in zip(LEFT_OUT, layout.parts[-len(LEFT_OUT) :], strict=True):
        if occurs[part.start]:
            yield CohortRow(variable=name, kind="rows", cells=build_counts(columns.rows[:, part.start], False))


def _list_notes(layout: Layout, min_cell: int, columns: _Columns, occurs: Mask) -> Iterator[str]:
    """Yield the footnotes of the cohort table, such as why cells are withheld or rounded."""
    variables = slice(layout.parts[len(layout.variables) - 1].stop)
    yield "The table describes all rows, including incomplete and held-out ones. Percentages are of a column's rows."
    if np.isnan(columns.rows[:, variables]).any():
        yield (
            f"Counts of fewer than {min_cell} people, other than 0, are withheld, and so are cells from which they"
            " could be computed. A withheld cell need not be small."
        )
    counts = columns.rows[:, [layout.parts[index].start for index in layout.numeric]]
    means = columns.means[:, layout.numeric, 0]
    if (np.isnan(counts) & ~np.isnan(means)).any():
        yield "Where the number of missing values is withheld, the mean and standard deviation are rounded."
    if (np.isnan(means) & (counts != 0)).any():
        yield "A mean is withheld if it would reveal the values of few people, alone or as a difference of columns."
    if any(occurs[part.start] for part in layout.parts[-len(LEFT_OUT) :]):
        yield "Rows that were left out are not part of the other counts, and are not divided by outcome."
    for variable, part in zip(layout.variables, layout.parts, strict=False):
        if variable.is_date:
            yield f"`{variable.name}` is in days since 1970."
        formula = layout.schema._formula
        has_no_term = formula is not None and not ByName(dict.fromkeys(formula.columns)).has(variable.name)
        if variable.categories and occurs[part][-2] and has_no_term:
            yield f"{OTHER} of `{variable.name}` holds missing values and rare categories."
        elif variable.categories and occurs[part][-2]:
            yield (
                f"{OTHER} of `{variable.name}` holds rare categories. List them below"
                f" [{layout.schema._section}.categories] to tell them"
                " apart."
            )
    if len(layout.schema.target.categories) > MOST_OUTCOMES:
        yield f"There are no columns by outcome, because it has more than {MOST_OUTCOMES} classes."


def _to_float(value: float) -> float | None:
    """Return the value as a Python float, or None if it is not finite."""
    return float(value) if np.isfinite(value) else None


def _to_int(value: float) -> int | None:
    """Return the value rounded to an integer, or None if it is not finite."""
    return round(float(value)) if np.isfinite(value) else None

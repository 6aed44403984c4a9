"""Finds columns of one site that deviate from those of all other sites combined, to catch data errors before training.

A site knows the counts summed over all sites, and subtracts its own. So it learns nothing about any single other site,
provided there are at least two others.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice
from typing import Any

import numpy as np

from quorate.tasks.columns import ByName, normalize_name
from quorate.tasks.columns.coarse_counts import coarsen_columns
from quorate.tasks.columns.common_units import convert_columns
from quorate.tasks.columns.description import format_day
from quorate.tasks.columns.encoding import HOLDS, OFTEN, Feature, as_text
from quorate.tasks.columns.kinds import FEW, Column
from quorate.tasks.columns.shared import _NO_VALUES, LEAST, SharedColumn, count_rows, quantiles, split_counts_by_column
from quorate.tasks.data.description import OTHER_UNIT, Difference, estimate_unit_factor
from quorate.tasks.data_gate.column_settings import setting_hint, suggest_values_setting, toml_key

LEAST_SITES = 3
"""The minimum number of sites for a comparison; with two, each could derive the other's counts."""
_LEAST_ROWS = 20  # that are compared
_STRANGE = 0.2  # share of numbers that the others don't have at all
_MISSING = 0.3  # difference of the shares of missing values
_HEAP = 0.02  # fraction of the rows from which a repeated outlier may be a code for a missing value
_LARGE_HEAP = 0.3  # the same for any number, above the others' share
_APPROXIMATE = " (by approximate counts, which leave out what fewer than `min_cell` people have)"
_SHOWN = 5  # categories in a message


def suppress_small_counts(agreed: Sequence[SharedColumn], total: np.ndarray) -> dict[str, Any]:
    """Return the total counts as they are sent to each site, with bins of fewer than 5 rows merged or set to 0.

    Args:
        total: the counts summed over all sites.
    """
    columns, found = list[SharedColumn](), list[float]()
    for each, own in split_counts_by_column(agreed, np.round(total)):
        if each.edges and each.kind != "category":
            edges, own = _merge_small_bins(each.edges, own)
            each = each.model_copy(update={"edges": edges})
        columns.append(each)
        found += np.where(own < LEAST, 0, own).tolist()
    return {"columns": [each.model_dump(mode="json", exclude_defaults=True) for each in columns], "total": found}


def find_mixed_kind_columns(sites: Iterable[Sequence[SharedColumn]]) -> dict[str, dict[str, int]]:
    """For each column whose kind differs between sites, return the number of sites that have each kind."""
    found, names = dict[str, Counter[str]](), dict[str, str]()
    for each in chain.from_iterable(sites):
        if each.edges != _NO_VALUES:  # else the site's column is empty, and so of every kind
            found.setdefault(names.setdefault(normalize_name(each.name), each.name), Counter())[each.kind] += 1
    return {name: dict(kinds) for name, kinds in found.items() if len(kinds) > 1}


def _merge_small_bins(edges: Sequence[float], own: np.ndarray) -> tuple[tuple[float, ...], np.ndarray]:
    """Merge neighbouring histogram bins until each has enough rows or none; return the new edges and counts."""
    kept, found, rows = list[float](), list[float](), 0.0
    for place, count in enumerate(own[:-1].tolist()):
        starts = count > 0 and rows == 0 and place > 0
        if starts and (not kept or kept[-1] < edges[place - 1]):
            kept.append(edges[place - 1])
            found.append(0.0)
        rows += count
        if rows >= LEAST and place < len(edges):
            kept.append(edges[place])
            found.append(rows)
            rows = 0.0
    return tuple(kept), np.array([*found, rows, own[-1]])


def deviations(
    columns: ByName[Column], summed: Mapping[str, Any], where: str, mixed: Mapping[str, Mapping[str, int]] | None = None
) -> list[Difference]:
    """Return the ways in which a site's columns deviate strongly from those of the other sites.

    Args:
        columns: this site's columns.
        mixed: the columns that are left out because their kind differs between sites; see `find_mixed_kind_columns`.
        summed: the counts of all sites, including this one; see `suppress_small_counts`.
        where: the file in which the site describes its columns.
    """
    agreed = [SharedColumn.model_validate(each) for each in summed["columns"]]
    exact = columns = convert_columns(columns, {each.name: each.unit for each in agreed}, "at the other sites")
    columns = coarsen_columns(columns, agreed)  # the server hears which columns deviate
    found = list[Difference]()
    for (each, mine), (_, all_sites) in zip(
        split_counts_by_column(agreed, count_rows(columns, agreed)),
        split_counts_by_column(agreed, np.asarray(summed["total"], float)),
        strict=True,
    ):
        others = np.maximum(all_sites - mine, 0)
        if min(mine.sum(), others.sum()) >= _LEAST_ROWS:
            if each.kind == "category":
                differences = _compare_categories(each, mine, others, where)
            else:
                differences = _compare_numbers(columns[each.name], exact[each.name], each, mine, others, where)
            found += islice(differences, 1)
            found += _compare_missing_rate(each, mine, others, where)
    if columns is not exact:
        found = [each._replace(problem=each.problem + _APPROXIMATE) for each in found]
    for name, kinds in (mixed or {}).items():
        found += _compare_kind(columns[name], kinds, where) if columns.has(name) else []
    return found


def list_suspect_columns(columns: ByName[Column], features: Sequence[Feature], where: str) -> list[Difference]:
    """Return problems that a site can detect alone: constant columns, and sentinel numbers for missing values.

    Args:
        features: the columns on which the sites have agreed; each of them varies, or has missing values.
    """
    found = list[Difference]()
    for each in features:
        column = columns[each.name]
        if column.kind in ("number", "date") and len(numbers := column.values.drop_nulls().to_numpy()) >= _LEAST_ROWS:
            if numbers.min() < numbers.max():
                found += _find_sentinel_value(column, numbers, where)[:1]
            elif not each.missing or numbers[0] != each.center:
                found.append(_describe_repeated_value(column, numbers, numbers[0], "", where))
    return found


def _find_sentinel_value(column: Column, numbers: np.ndarray, where: str) -> list[Difference]:
    """Find a frequent smallest or largest number that is far from all others, such as 0 or 999 for "not measured".

    Args:
        numbers: The column's values, or their coarse stand-ins.
    """
    found = list[Difference]()
    for value in (numbers.min(), numbers.max()):
        rest = numbers[numbers != value]
        if (column.values == value).sum() < max(LEAST, _HEAP * len(numbers)) or len(rest) < _LEAST_ROWS:
            continue
        gap = np.abs(rest - value).min()
        if column.values.drop_nulls().n_unique() - 1 > FEW:
            is_far = gap > np.ptp(np.quantile(rest, [0.25, 0.75]))
        else:
            is_far = gap > np.ptp(rest) > 0 and re.fullmatch(r"-?9+", f"{value:g}") is not None
        if is_far:
            heap = _describe_repeated_value(column, numbers, value, ", far from all other values", where)
            found.append(heap._replace(how="suspect") if value else heap)  # many amounts are truly 0
    return found


def _describe_repeated_value(column: Column, numbers: np.ndarray, value: float, more: str, where: str) -> Difference:
    """Return a `Difference` reporting that one value fills all or suspiciously many rows of a column."""
    rows, text = int((numbers == value).sum()), format_day(value) if column.kind == "date" else f"{value:g}"
    is_constant = rows == len(numbers)
    return Difference(
        f"`{column.name}` has {'a single value' if is_constant else 'one value very often'}",
        f"your `{column.name}` is {text} in {'all' if is_constant else f'{rows:,} of'} {len(numbers):,} rows with a"
        f" value{more}",
        "if that stands for a missing value, " + setting_hint(f'missing = ["{text}"]', column.name, where),
        "odd",
    )


def _compare_kind(column: Column, kinds: Mapping[str, int], where: str) -> list[Difference]:
    """Report a column whose kind no other site shares, e.g. `Ja` and `Nein` where the others have 1 and 0."""
    if kinds.get(column.kind, 0) != 1:  # another site has the same
        return []
    own = as_text(column).drop_nulls().unique().sort().to_list()
    others = " or ".join(HOLDS[kind] for kind in kinds if kind != column.kind)
    return [
        Difference(
            f"`{column.name}` holds {HOLDS[column.kind]}",
            f"your `{column.name}` holds {_format_names(own)}; the others' holds {others}",
            setting_hint(suggest_values_setting(own, ("0", "1") if "number" in kinds else ()), column.name, where),
            "unlikely" if len(own) == 2 else "odd",
        )
    ]


def _compare_numbers(
    column: Column, exact: Column, agreed: SharedColumn, mine: np.ndarray, others: np.ndarray, where: str
) -> Iterator[Difference]:
    """Yield how a number or date column differs from other sites': unit, repeated values, unknown values, median.

    Args:
        exact: The column before a site with rules has coarsened it. The values of its groups are no codes.
    """
    if min(mine[:-1].sum(), others[:-1].sum()) < _LEAST_ROWS:
        return
    name, numbers = agreed.name, column.values.drop_nulls().to_numpy()
    low, middle, high = np.quantile(numbers, [0.25, 0.5, 0.75]).tolist()
    least, their_low, their_middle, their_high, most = quantiles(agreed, others, [0.01, 0.25, 0.5, 0.75, 0.99])
    shown = [format_day(each) if agreed.kind == "date" else _format_two_digits(each) for each in (middle, their_middle)]
    problem = f"your `{name}` has a median of {shown[0]}; the others' is {shown[1]}"
    public = f"`{name}` has a different scale"
    if agreed.kind == "number" and high > low and their_high > their_low:
        factor = estimate_unit_factor((low, middle, high), (their_low, their_middle, their_high))
        if factor is not None:
            is_unit = max(factor, 1 / factor) >= OTHER_UNIT
            hint = f"the others' values are about {_format_two_digits(1 / factor)} times yours; if the unit differs, "
            hint += setting_hint("the exact conversion as factor = ...", name, where)
            yield Difference(public, problem, hint, "unlikely" if is_unit else "suspect")
    yield from _find_sentinel_value(exact, numbers, where)
    values, rows = np.unique(numbers, return_counts=True)
    mode = values[rows.argmax()]
    their_share = others[np.searchsorted(agreed.edges, mode, side="right")] / others[:-1].sum()
    if len(values) == 1:  # few rows lack a rare value by chance
        is_heap = (1 - their_share) * len(numbers) >= LEAST
    else:
        is_heap = len(values) > FEW and rows.max() / len(numbers) - their_share >= _LARGE_HEAP
    if is_heap:
        yield _describe_repeated_value(
            column, numbers, mode, f"; at the other sites, in at most {their_share:.0%}", where
        )
    strange = np.where(others[:-1] == 0, mine[:-1], 0)
    has_codes = exact.values.n_unique() <= FEW and (others[:-1] > 0).sum() <= FEW
    if has_codes and strange.sum() >= _STRANGE * mine[:-1].sum():
        place = np.searchsorted(agreed.edges, numbers, side="right")
        example = numbers[place == strange.argmax()][0]
        text = format_day(example) if agreed.kind == "date" else f"{example:g}"
        share = strange.sum() / mine[:-1].sum()
        problem = f"{share:.0%} of your `{name}` are values that the others don't have, such as {text}"
        hint = setting_hint(f'values = {{{toml_key(text)} = "..."}}', name, where)
        is_recoded = (mine[:-1] > 0).sum() == (others[:-1] > 0).sum() > 1
        yield Difference(f"`{name}` has other values", problem, hint, "suspect" if is_recoded else "odd")
    if not least <= middle <= most:
        how = 'date = "day first" or date = "month first"' if agreed.kind == "date" else "factor = ..."
        yield Difference(public, problem, setting_hint(how, name, where), "odd")


def _compare_categories(agreed: SharedColumn, mine: np.ndarray, others: np.ndarray, where: str) -> Iterator[Difference]:
    """Yield how a categorical column differs from other sites': categories only this site has, or a single value."""
    if min(mine[:-1].sum(), others[:-1].sum()) < _LEAST_ROWS:
        return
    names, rows, their_rows = np.array(agreed.categories, dtype=object), mine[:-1].sum(), others[:-1].sum()
    shares, theirs = mine[: len(names)] / rows, others[: len(names)] / their_rows
    own, usual = shares >= OFTEN, theirs >= OFTEN
    unknown = names[own & (theirs == 0) & (shares * their_rows >= LEAST)]  # few rows lack a category by chance
    lacking = names[usual & (shares == 0) & (theirs * rows >= LEAST)]
    if not len(unknown):
        if (shares == 1).any() and (1 - theirs[shares.argmax()]) * rows >= LEAST:
            yield Difference(
                f"`{agreed.name}` has a single value",
                f"your `{agreed.name}` is `{names[shares.argmax()]}` in all {rows:,} rows with a value; the others' in"
                f" {theirs[shares.argmax()]:.0%}",
                "check how the column was exported",
                "odd",
            )
        return
    problem = f"only your `{agreed.name}` has {_format_names(unknown)}"
    problem += f"; the others have {_format_names(lacking)}, which yours lacks" if len(lacking) else ""
    is_code = len(lacking) > 0 and own.sum() == usual.sum() > 1 and (own.sum() == 2 or len(unknown) == own.sum())
    hint = setting_hint(suggest_values_setting(unknown, lacking), agreed.name, where)
    yield Difference(f"`{agreed.name}` has other values", problem, hint, "unlikely" if is_code else "odd")


def _compare_missing_rate(
    agreed: SharedColumn, mine: np.ndarray, others: np.ndarray, where: str
) -> Iterator[Difference]:
    """Yield a `Difference` if the column's fraction of missing values is far from that of the other sites."""
    share, theirs = (float(each[-1] / each.sum()) for each in (mine, others))
    if abs(share - theirs) >= _MISSING:
        yield Difference(
            f"`{agreed.name}` has a different fraction of missing values",
            f"{share:.0%} of your `{agreed.name}` are missing; {theirs:.0%} of the others'",
            setting_hint('missing = ["..."], with the cells that mean a missing value,', agreed.name, where),
            "odd",
        )


def _format_two_digits(number: float) -> str:
    """Format a number with two significant digits."""
    return f"{float(f'{number:.2g}'):g}"


def _format_names(names: Sequence[str]) -> str:
    """Format the first few names as a comma-separated list in backticks."""
    return ", ".join(f"`{each}`" for each in names[:_SHOWN]) + ", ..." * (len(names) > _SHOWN)

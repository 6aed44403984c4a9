"""Reads the rows and columns of a table that a recipe chooses."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

import numpy as np
import polars as pl

from quorate.core.errors import DataError, RecipeError
from quorate.tasks.columns import ByName, normalize_name
from quorate.tasks.columns.conditions import Condition, apply_conditions
from quorate.tasks.columns.earlier_runs import began_before_0_5, began_before_0_6, began_before_0_8, began_before_0_10
from quorate.tasks.columns.encoding import HOLDS, as_text, holds_quantities, lookup_indices
from quorate.tasks.columns.kinds import Column
from quorate.tasks.columns.notes import CountNote
from quorate.tasks.columns.tables import Rows, keys_as_numbers, read_rows
from quorate.tasks.common.split_options import get_split_options, use_split_options
from quorate.tasks.data_gate import DataGate, get_gate
from quorate.tasks.data_gate.column_settings import Kind, setting_hint
from quorate.tasks.data_gate.uses import is_key, require_countable
from quorate.tasks.disclosure.tables import site_checks
from quorate.tasks.disclosure.tables.plan import PlannedStudy
from quorate.tasks.disclosure.tables.plan_outcomes import require_readable
from quorate.tasks.disclosure.tables.rare_codes import blank_rare_codes
from quorate.tasks.disclosure.tables.undefined import blank_undefined, list_checked_atoms
from quorate.tasks.formula.terms import Formula
from quorate.tasks.readers.old_reading import use_old_reading
from quorate.tasks.records import Integers
from quorate.tasks.tabular.formula_inputs import require_defined


@dataclass(frozen=True)
class Roles:
    """The columns that a recipe names, and its conditions on rows; the arguments are those of `table`.

    Raises:
        RecipeError: If a column has two roles that exclude each other.
    """

    target: str
    owner: str = ""
    group: str = ""
    time: str = ""
    predictors: tuple[str, ...] = ()
    conditions: tuple[Condition, ...] = ()
    categories: Mapping[str, Sequence[str]] = field(default_factory=dict)
    entry: str = ""
    event: str | int | bool | None = None
    _formula: Formula | None = None
    _planned: PlannedStudy | None = None
    _are_independent: bool = False

    @property
    def _design(self) -> Formula | None:
        """The formula that decides how columns are read: that of the whole plan, if the study has one."""
        return self._formula if self._planned is None else self._planned.design

    def __post_init__(self) -> None:
        """Check that no column has conflicting roles or is listed twice as a predictor."""
        if self.entry and not self.time:
            raise RecipeError("`entry` needs the time at which a row's follow-up ends", 'time = "stop" in [task]')
        pairs = [("time", "target"), ("group", "target"), ("group", "time"), ("owner", "time")]
        pairs += [("entry", other) for other in ("target", "time", "group", "owner")]
        for role, other in pairs:
            if (name := getattr(self, role)) and normalize_name(name) == normalize_name(getattr(self, other)):
                raise RecipeError(f"`{name}` can't be both `{other}` and `{role}`", f"name another column as `{role}`")
        if len(set(self.predictors)) < len(self.predictors):
            twice = next(name for name in self.predictors if self.predictors.count(name) > 1)
            raise RecipeError(f"`predictors` lists `{twice}` twice", "list each column once")
        self.require_predictors(self.predictors, "predictors")

    def require_predictors(self, names: Sequence[str], setting: str) -> None:
        """Raise if any of the predictor names also has another role, such as target or group.

        Raises:
            RecipeError: With the column and its role.
        """
        for role in ("target", "owner", "group", "time") if setting == "predictors" else ("group", "time"):
            if (name := getattr(self, role)) and normalize_name(name) in map(normalize_name, names):
                where = setting if self._formula is None else "formula"
                raise RecipeError(f"`{name}` is the `{role}`, so it can't be a predictor", f"remove it from `{where}`")

    def _get_target(self, columns: ByName[Column]) -> Column:
        """Return the target's column; if the recipe names an event, its numbers are codes."""
        column = columns[self.target]
        if self.event is None or not holds_quantities(column):
            return column
        return replace(column, kind="category", values=as_text(column), is_quantity=False)

    def _is_grouping(self, name: str) -> bool:
        """Return whether a predictor only divides the cohort, and has no term."""
        return self._design is not None and normalize_name(name) not in map(normalize_name, self._design.columns)

    def _convert_codes(self, column: Column) -> Column:
        """Return a predictor as categories if `C()` or a setting of [study] takes its numbers as codes."""
        if self._design is None or column.kind != "number":
            return column
        coded = [normalize_name(atom.column) for atom in self._design.atoms if atom.role == "category"]
        if normalize_name(column.name) in coded or self._is_grouping(column.name):
            return replace(column, kind="category", values=as_text(column))
        return column

    def list_predictors(self, columns: ByName[Column]) -> list[Column]:
        """Return the columns that may become inputs: the listed ones, or else all without another role."""
        if self.predictors:
            return [self._convert_codes(columns[name]) for name in self.predictors]
        group = self.group if columns.has(self.group) else ""  # a site's rules may withhold its column of people
        others = {
            columns.resolve_name(name) for name in (self.target, self.owner, self.time, self.entry, group) if name
        }
        return [column for name, column in columns.items() if name not in others]


def is_person_of_site(name: str) -> bool:
    """Return whether this is the site's `person` column, whose values are only available as the rows' origins."""
    gate = get_gate()
    return gate is not None and bool(name) and is_key(gate, name)


@dataclass(frozen=True)
class Source:
    """Where and how tables are read; the arguments are those of `table`.

    Args:
        old_reading: Whether tables are read as up to version 0.3.
        is_old: See `SplitOptions.is_old`.
    """

    data: Path | None
    sheet: str
    encoding: str
    site: str
    old_reading: bool = False
    is_old: bool = False
    _before_0_6: bool = field(default_factory=began_before_0_6)
    _before_0_8: bool = field(default_factory=began_before_0_8)
    _before_0_10: bool = field(default_factory=began_before_0_10)
    _units: tuple[tuple[str, str], ...] = ()
    """The columns that are converted, and their units."""

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Within the context, read tables by the rules of the Quorate version with which the run began."""
        options = get_split_options()._replace(
            is_old=self.is_old, before_0_6=self._before_0_6, before_0_8=self._before_0_8, before_0_10=self._before_0_10
        )
        with use_old_reading(self.old_reading), use_split_options(options):
            yield


@dataclass(frozen=True)
class Selection:
    """The rows that meet a recipe's conditions.

    Args:
        columns: Their columns.
        owner: The index (n,) of each row's owner, or else of its file.
        owner_names: The names of the owners, which are numbered from 1; empty if files are the owners.
        not_selected: The number of rows that failed the conditions, by owner.
        notes: Remarks on what was assumed or left out.
        unfiltered: The columns with all rows of the table, at a site with rules; elsewhere None.
    """

    columns: ByName[Column]
    owner: Integers
    owner_names: tuple[str, ...]
    not_selected: dict[int, int]
    notes: list[str]
    unfiltered: ByName[Column] | None = None
    _before_filter: Selection | None = None
    """All rows of the target and the columns with conditions, if there are some."""
    _units: Mapping[int, Mapping[str, str]] = field(default_factory=dict)

    def __len__(self) -> int:
        """Return the number of selected rows."""
        return len(self.owner)


def count_by_owner(owner: Integers) -> dict[int, int]:
    """Return the number of rows of each owner that has some."""
    return {number: int(count) for number, count in enumerate(np.bincount(owner)) if count}


def select_rows(
    source: Source, files: str | Sequence[str], roles: Roles, training: Selection | None = None
) -> Selection:
    """Read files, and return the rows that meet the recipe's conditions.

    Args:
        training: The rows of `file`, if these are the test files. Owners keep the numbers that they have there.

    Raises:
        DataError: If a file can't be read, lacks a column that the recipe names, or no row meets the conditions.
    """
    rows = _read_table_rows(source, files, roles)
    columns = ByName(rows.columns)
    notes = list(rows.notes)
    for name in filter(None, (*roles.predictors, roles.time, roles.entry)):
        columns[columns.resolve_name(name)] = keys_as_numbers(columns[name])
    gate = site_checks.get_site_gate()
    unfiltered = None
    if gate is not None:
        columns = _judge_whole_table(gate, columns, roles, notes)
        unfiltered = _fix_kinds(columns, roles)
    _require_distinct_codes(source, files, roles, columns)
    if roles.owner and (training is None or (columns.has(roles.owner) and not source.is_old)):
        owner, names = _number_owners(columns[roles.owner], () if training is None else training.owner_names)
    else:
        owner, names = rows.files.cast(pl.Int64).to_numpy(), ()
    not_selected = dict[int, int]()
    units = {}
    if any(rows._units):
        keys, first_rows = np.unique(owner, return_index=True)
        units = {int(key): rows._units[rows.files[int(row)]] for key, row in zip(keys, first_rows, strict=True)}
    whole = None
    if roles.conditions:
        mask, unmatched = _find_selected(columns, roles)
        named = [columns.resolve_name(name) for name in (roles.target, *(each.column for each in roles.conditions))]
        if roles.group and columns.has(roles.group):
            named.append(columns.resolve_name(roles.group))
        whole = Selection(ByName({name: columns[name] for name in named}), owner, names, {}, [])
        kept = mask.arg_true()
        not_selected = count_by_owner(owner[~mask.to_numpy()])
        columns = ByName({name: each.take(kept) for name, each in (unfiltered or columns).items()})
        owner = owner[kept.to_numpy()]
        of_what = "rows" if training is None else "test rows"
        notes += [*unmatched, CountNote(f"{len(kept):,} of {len(mask):,} {of_what} meet the conditions of `rows`")]
    elif unfiltered is not None:
        columns = unfiltered
    selection = Selection(columns, owner, names, not_selected, notes, unfiltered, whole, units)
    if gate is None:
        _require_kinds(columns, roles)
    elif training is None:
        _require_enough_people(gate, selection, roles)
    elif roles.conditions:
        site_checks.require_people(gate, [columns[roles.target]], gate.rules.group_size)
    return selection


def _judge_whole_table(gate: DataGate, columns: ByName[Column], roles: Roles, notes: list[str]) -> ByName[Column]:
    """Check the named columns against a site's rules before rows are selected, and return the usable columns."""
    counted = [each.column for each in roles.conditions]
    optional = [name for name in (roles.owner, *roles.categories) if columns.has(name)]
    named = filter(None, (roles.target, roles.time, roles.entry, *roles.predictors, *counted, *optional))
    columns = site_checks.withhold_keys(gate, columns, named, notes)
    for name in optional:
        site_checks.require_few_levels(gate, columns[name])
    for name in filter(None, (*counted, roles.owner, roles.group)):
        if not is_key(gate, name):
            require_countable(gate, name)
    formulas = [] if roles._formula is None else [roles._formula]
    if roles._planned is not None:
        formulas = roles._planned.plan.formulas
    defined = blank_undefined(gate, list_checked_atoms(formulas, roles.time, roles.entry), columns, roles.conditions)
    for name in columns:
        if defined[name] is not columns[name]:
            notes.append(f"`{name}`: rare values that don't fit the formula, or are impossible times, count as missing")
    columns = ByName(defined)
    if gate.rules.needs_complete_rows and not began_before_0_10():
        for name, column in defined.items():
            columns[name] = blank_rare_codes(gate, column)
            if columns[name] is not column:
                notes.append(f"`{name}`: rare values such as 999 that are far from all others count as missing")
    judged = ByName(columns)
    for name in map(columns.resolve_name, counted):
        judged[name] = site_checks.blank_excluded(columns[name], roles.conditions)
    for column in (*roles.list_predictors(columns), roles._get_target(columns)):
        if column.kind != columns[column.name].kind:
            site_checks.require_few_levels(gate, column)
    _require_kinds(judged, roles)
    return columns


def _require_distinct_codes(source: Source, files: str | Sequence[str], roles: Roles, columns: ByName[Column]) -> None:
    """Raise `DataError` if the recipe takes a column as codes, of which two have been read as one number."""
    listed = ByName(roles.categories)
    for used in (*roles.list_predictors(columns), roles._get_target(columns)):
        column = columns[used.name]
        is_coded = used.kind == "category" or (listed.has(used.name) and not began_before_0_5())
        if not is_coded or column.kind != "number" or column.exact or not (column.values % 1 > 0).any():
            continue
        needed: dict[str, Kind | None] = {used.name: "key"}
        again = read_rows(
            source.data, files, source.sheet, source.encoding, source.site, needed=needed, only_needed=True
        )
        written = as_text(again.columns[used.name]).str.extract(r"^\s*(\d+\.\d+)\s*$").drop_nulls().unique()
        if written.cast(pl.Float64, strict=False).n_unique() < len(written):
            raise DataError(
                f"`{used.name}` has codes that differ only in zeros, as 250.1 and 250.10 do",
                setting_hint('kind = "category" if they differ, or else kind = "number",', used.name, "site.toml"),
            )


def _fix_kinds(columns: ByName[Column], roles: Roles) -> ByName[Column]:
    """Return the columns with kinds that no selection of rows changes."""
    found = ByName(columns)
    for name, categories in roles.categories.items():
        if found.has(name):
            found[found.resolve_name(name)] = found[name].with_categories(categories)
    target = found[roles.target]
    is_quantity = holds_quantities(site_checks.apply_own_conditions(target, roles.conditions))
    found[found.resolve_name(roles.target)] = replace(target, is_quantity=is_quantity)
    return found


def _require_enough_people(gate: DataGate, rows: Selection, roles: Roles) -> None:
    """Refuse a selection of few people, before anything else can fail for their values."""
    needed = [roles.target]
    if gate.rules.needs_complete_rows:
        needed += filter(None, (roles.time, roles.entry, *roles.predictors))
    site_checks.require_people(gate, [rows.columns[name] for name in needed], gate.rules.min_people)
    site_checks.require_groups(gate, rows.unfiltered or rows.columns, rows.columns, roles.group)


def _read_table_rows(source: Source, files: str | Sequence[str], roles: Roles) -> Rows:
    """Read all columns. If that fails and the recipe lists its predictors, read only the columns that it names."""
    group = (roles.group,) if roles.group and not is_person_of_site(roles.group) else ()
    read = partial(
        read_rows,
        source.data,
        files,
        source.sheet,
        source.encoding,
        source.site,
        texts=group,
        keeps_codes=not source.is_old,
        _units=dict(source._units),
    )
    try:
        return read()
    except DataError as error:
        if not roles.predictors:
            raise
        named = (roles.target, roles.owner, roles.time, roles.entry, *group, *roles.predictors)
        needed = dict.fromkeys(filter(None, (*named, *(each.column for each in roles.conditions))))
        rows = read(needed=needed, only_needed=True)
        return replace(rows, notes=[*rows.notes, f"read only the columns that the recipe names: {error.problem}"])


def _number_owners(column: Column, known: Sequence[str]) -> tuple[Integers, tuple[str, ...]]:
    """Return the number (n,) of each row's owner, from 1 and with 0 for a missing one, and the names of all owners."""
    text = as_text(column)
    new = text.drop_nulls().unique().sort()
    if known:
        new = new.filter(lookup_indices(new, {name: place for place, name in enumerate(known)}, -1) < 0)
    names = (*known, *new)
    if not names:
        return np.zeros(len(text), dtype=np.int64), ()
    return lookup_indices(text, {name: place for place, name in enumerate(names, 1)}, 0).fill_null(0).to_numpy(), names


def _find_selected(columns: ByName[Column], roles: Roles) -> tuple[pl.Series, list[str]]:
    """Return the mask (n,) of the rows that meet the conditions, and notes."""
    for each in roles.conditions:
        is_id = normalize_name(each.column) == normalize_name(roles.group) or is_person_of_site(each.column)
        if is_id and each.test != "missing":
            raise RecipeError(
                f"`rows` can't choose by `{each.column}`, which identifies people", "choose rows by other columns"
            )
    mask, notes = apply_conditions(columns, roles.conditions)
    gate = site_checks.get_site_gate()
    if gate is not None:
        gate.has_filtered = True
    if not mask.any():
        raise DataError(
            f"none of the {len(mask):,} rows meets the conditions of `rows`",
            notes[0] if notes else "`quorate data FILE` shows the values of each column",
        )
    return mask, notes


def _require_kinds(columns: ByName[Column], roles: Roles) -> None:
    """Raise `DataError` if a listed predictor has an unusable kind, or the formula or the times don't fit the rows."""
    for column in (columns[name] for name in roles.predictors):
        if column.kind in ("text", "key", "ignore") and not column.is_empty:
            raise DataError(
                f"`predictors` lists `{column.name}`, which holds {HOLDS[column.kind]}",
                "remove it, or " + setting_hint('kind = "category" or kind = "number"', column.name, "site.toml"),
            )
    if roles._planned is not None:
        require_readable(roles._planned.plan, columns)
        for formula in roles._planned.plan.formulas:
            require_defined(formula, columns)
    elif roles._formula is not None:
        require_defined(roles._formula, columns)
    if roles.time:
        _require_durations(columns[roles.time], "time")
    if roles.entry:
        _require_durations(columns[roles.entry], "entry")
        late = int((columns[roles.entry].values > columns[roles.time].values).sum())
        if late:
            raise DataError(
                f"`{roles.entry}` is after `{roles.time}` in {late:,} rows",
                "correct them: both count from the same origin, in the same unit",
            )


def _require_durations(time: Column, role: str) -> None:
    """Raise `DataError` unless a column holds numbers that are not negative."""
    if time.kind != "number":
        raise DataError(
            f"`{role}` must be a column of numbers, but `{time.name}` holds {HOLDS[time.kind]}",
            "name a column with durations, such as the days until the event or the end of follow-up",
        )
    if negative := int((time.values < 0).sum()):
        raise DataError(
            f"`{role}` can't be negative, but `{time.name}` is negative in {negative:,} rows",
            "correct them; if they stand for missing values, "
            + setting_hint('missing = ["..."]', time.name, "site.toml"),
        )

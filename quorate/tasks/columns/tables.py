"""Reads a task's table files from the data folder, applying their owner's column settings."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Literal

import numpy as np
import polars as pl
from torch import Tensor

from quorate.core.errors import DataError
from quorate.tasks.columns import MISSING, ByName, Table, normalize_name
from quorate.tasks.columns.common_units import unite_units
from quorate.tasks.columns.earlier_runs import began_before_0_10
from quorate.tasks.columns.files import clean_codes, read, report_failures
from quorate.tasks.columns.gated_tables import read_guarded
from quorate.tasks.columns.kinds import _SERIAL_DATES, Column, parse_columns
from quorate.tasks.columns.new_rows import LINE, reading_new_rows
from quorate.tasks.columns.notes import FileNote, HeaderNote
from quorate.tasks.columns.site_files import SiteMapping, list_site_files, read_site_file
from quorate.tasks.columns.spellings import merge_spellings
from quorate.tasks.columns.trained import TrainedColumns
from quorate.tasks.columns.written import unambiguous_numbers
from quorate.tasks.common.split_options import get_split_options
from quorate.tasks.data_gate import DataRefused, get_gate
from quorate.tasks.data_gate.column_rules import SITE as SITE
from quorate.tasks.data_gate.column_settings import ColumnSettings, Kind
from quorate.tasks.people.origins import join_origins
from quorate.tasks.readers import find, require_folder
from quorate.tasks.readers.old_reading import is_old_reading, use_old_reading


def find_mapping(data: Path, path: Path, site: str = SITE) -> SiteMapping:
    """Return the column settings for a table, from the settings files in its folder and the folders above it.

    Args:
        data: the data folder, above which nothing is looked for.
        site: the name of the settings files.

    Raises:
        DataRefused: if another name than the usual one would replace a site's own mapping.
        QuorateError: if a file is not valid.
    """
    files = list_site_files(data, path.parent, site)
    if (gate := get_gate()) is not None:
        rules = gate.find_column_rules(path)
        if site == SITE:
            return SiteMapping(rules.mappings, lambda heading: rules.find_forbidding_rule([heading]) is None)
        if rules.mappings or rules.limiting_rule or gate.rules.person:
            raise DataRefused(
                f"`{SITE}` is this site's own mapping of columns, which a recipe can't replace by `{site}`",
                "leave out `site` in [task]",
            )
        for each in files or [data / site]:
            gate.require_file(each, site)
    return SiteMapping({each: read_site_file(each) for each in files})


def find_files(data: Path | None, names: str | Sequence[str]) -> list[Path]:
    """Resolve file names or patterns such as `*.csv` to paths below the data folder, in the given order.

    Raises:
        DataError: if there is no such file.
        DataRefused: if a site's rules forbid one of them.
    """
    folder, found = require_folder(data), list[Path]()
    for name in [names] if isinstance(names, str) else names:
        matching = [each for each in sorted(folder.glob(name)) if each.is_file()] if set(name) & set("*?[") else []
        matching = [each for each in matching if each.suffix.lower() != ".sas7bcat"]  # labels, and no table
        if (gate := get_gate()) is not None:
            for each in matching:
                gate.require_file(each, name)
        found += [find(folder, str(each.relative_to(folder))) for each in matching] or [find(folder, name)]
    return found


@dataclass(frozen=True)
class Rows:
    """The rows of all files of a task.

    Args:
        columns: the columns, by shared name.
        files: (n,), the index of each row's file.
        notes: remarks on what was assumed or left out.
    """

    columns: ByName[Column]
    files: pl.Series
    notes: list[str]
    _units: Sequence[Mapping[str, str]] = ()
    """For each file, the stated units of its numbers, by column."""

    def __len__(self) -> int:
        return len(self.files)

    @property
    def origins(self) -> Tensor | None:
        """The origin of each row, (n, 1), when read at a site; see `quorate.tasks.people.origins`."""
        return next(iter(self.columns.values())).origins


def read_rows(
    data: Path | None,
    names: str | Sequence[str],
    sheet: str = "",
    encoding: str = "",
    site: str = SITE,
    new_for: Path | None = None,
    texts: Sequence[str] = (),
    needed: Mapping[str, Kind | None] | None = None,
    trained_on: str | Sequence[str] = (),
    literal: bool = False,
    only_needed: bool = False,
    keeps_codes: bool = False,
    _trained: TrainedColumns | None = None,
    _units: Mapping[str, str] | None = None,
) -> Rows:
    """Read one or several files with the same columns.

    Args:
        names: file names or patterns; see `find_files`.
        sheet: the workbook sheet to read; "": the largest visible one.
        encoding: the encoding of text files; "": detect it.
        site: the file in which their owner describes columns.
        new_for: when reading new rows for a trained model, the folder of its training data, whose column settings apply
            to the columns that the new file has.
        texts: columns that hold texts, whatever they look like.
        needed: see `read_columns`.
        trained_on: the names of the files in `new_for` on which the model was trained.
        literal: whether `names` is one file name, even if it looks like a pattern.
        only_needed: whether to drop all columns but the needed ones, so that files may differ in the others.
        keeps_codes: see `read_columns`.
        _units: the units to which columns are converted; the others get the unit of most files.

    Raises:
        DataError: if a file can't be read, or has other columns than the first.
    """
    is_new = new_for is not None or _trained is not None
    if is_new and isinstance(names, str) and (require_folder(data) / names).is_file():
        literal = True  # or `new [1].csv` would get the predictions for `new 1.csv`
    paths, folder = [find(data, str(names))] if literal else find_files(data, names), require_folder(data)
    if _trained is not None:
        mappings = [_choose_mapping(path, new_for, trained_on, site, _trained, needed or ()) for path in paths]
    elif new_for is None:
        mappings = [find_mapping(folder, path, site) for path in paths]
    else:
        mappings = [_find_new_mapping(path, new_for, trained_on, site) for path in paths]
    parts, notes = list[ByName[Column]](), list[str]()
    for path, mapping in zip(paths, mappings, strict=True):
        table, columns = read_columns(
            path,
            mapping.settings,
            needed,
            "ignore" if only_needed else "key",
            encoding=encoding,
            sheet=sheet,
            site=site,
            partly=is_new,
            texts=texts,
            keeps_codes=keeps_codes,
            _notations=None if _trained is None else _trained.notations,
            is_optional=partial(mapping.holds_for_other_tables, path),
        )
        notes += [FileNote(f"{path.name}: {note}") for note in table.notes]
        if len(paths) > 1 and is_new:  # a line number identifies no row among several files
            columns.pop(LINE, None)
        if _trained is not None:
            used = [columns[name] for name in needed or () if columns.has(name)]
            reading = TrainedColumns.describe(folder, mapping.settings, used)
            notes += _trained.compare(reading, [each.name for each in used])
            columns.update({columns.resolve_name(each.name): _trained.convert(each, site) for each in used})
        parts.append(
            ByName({columns.resolve_name(name): columns[name] for name in needed or ()}) if only_needed else columns
        )
    lengths = [len(next(iter(part.values())).values) for part in parts]
    files = pl.Series(np.repeat(np.arange(len(parts)), lengths))
    units = [{name: each._value_unit for name, each in part.items() if each._value_unit} for part in parts]
    given = ByName(_units or {})
    for name in [] if began_before_0_10() else list(parts[0]):
        united, note = unite_units([part[name] for part in parts], paths, given[name] if given.has(name) else "", site)
        for part, own, column in zip(parts, units, united, strict=True):
            part[part.resolve_name(name)] = column
            if column._value_unit:
                own[part.resolve_name(name)] = column._value_unit
        if note:
            notes.append(note)
    first = parts[0]
    whole = first if len(parts) == 1 else ByName({name: _concatenate_column(name, parts, paths) for name in first})
    return Rows(whole, files, notes, units)


def _describe_reading(
    data: Path | None, file: str | Sequence[str], site: str, columns: Iterable[Column]
) -> TrainedColumns:
    """Return how the first of a task's files was read."""
    folder = require_folder(data)
    return TrainedColumns.describe(folder, find_mapping(folder, find_files(data, file)[0], site).settings, columns)


def _choose_mapping(
    path: Path,
    data: Path | None,
    trained_on: str | Sequence[str],
    site: str,
    trained: TrainedColumns,
    needed: Iterable[str],
) -> SiteMapping:
    """Return the settings for new rows: those in their folder, those in a named data folder, or else the run's."""
    if read_site_file(path.parent / site):
        own = _find_new_mapping(path, data or Path(trained.folder or path.parent), trained_on, site)
        return SiteMapping({path.parent / site: trained.complete(own.settings, needed, site)})
    if data is not None:
        named = find_trained_mapping(data, trained_on, site, path.name)
        if named.files:
            return named
    return SiteMapping({path.parent / site: trained.settings})


def _find_new_mapping(path: Path, data: Path, trained_on: str | Sequence[str], site: str) -> SiteMapping:
    """Return the column settings for new rows: those in their own folder, or else those of the training table."""
    if read_site_file(path.parent / site):
        return find_mapping(data if data.resolve() in path.resolve().parents else path.parent, path, site)
    return find_trained_mapping(data, trained_on, site, path.name)


def find_trained_mapping(data: Path, trained_on: str | Sequence[str], site: str, file: str = "new.csv") -> SiteMapping:
    """Return the column settings that would apply to a new file in the folder of a model's training table."""
    name = trained_on if isinstance(trained_on, str) else next(iter(trained_on), "")
    folder = Path(name).parent
    folders = sorted(data.glob(str(folder))) if set(str(folder)) & set("*?[") and not folder.is_absolute() else []
    return find_mapping(data, next(iter(folders), data / folder) / file, site)


def read_columns(
    path: Path,
    settings: Mapping[str, ColumnSettings],
    needed: Mapping[str, Kind | None] | None = None,
    others: Literal["key", "ignore"] = "key",
    *,
    encoding: str = "",
    sheet: str = "",
    header: Sequence[str] = (),
    site: str = SITE,
    partly: bool = False,
    texts: Sequence[str] = (),
    is_optional: Callable[[str], bool] = lambda name: False,
    keeps_codes: bool = False,
    _notations: Mapping[str, str] | None = None,
) -> tuple[Table, ByName[Column]]:
    """Read a file, and return its raw table and its parsed columns by shared name.

    Args:
        settings: how to read columns.
        needed: the columns that are used, each with its kind if known; None: all. Other columns never cause errors.
            Keys and texts stay exactly as they are written.
        others: whether the other columns are read as keys, or not at all.
        header: the names of all columns, in their order, if the file may have none.
        partly: whether the file may lack columns that are needed or described in the settings.
        texts: columns that hold texts, whatever they look like, unless the settings describe them.
        is_optional: predicate that says whether the file may lack a column that the settings describe; this adds a
            note.
        keeps_codes: whether numbers stay as they are written in columns that the settings call categories, so that
            `250.1` and `250.10` are two.

    Raises:
        DataError: if the file can't be read, or lacks a column.
        DataRefused: if a site's rules forbid the file, or a column that is needed.
    """
    gate, described = get_gate(), ByName(settings)
    as_texts = {name: ColumnSettings(kind="text") for name in texts if not described.has(name)}
    known = ByName(as_texts | dict(settings))
    own = {name: known[name] if known.has(name) else ColumnSettings() for name in needed or ()}
    own = {name: each.model_copy(update={"kind": (needed or {})[name] or each.kind}) for name, each in own.items()}
    written = {normalize_name(each.source or name): each.kind in ("key", "text") for name, each in own.items()}
    is_other_written = needed is not None and others == "key"
    codes = {
        normalize_name(each.source or name) for name, each in settings.items() if keeps_codes and _holds_codes(each)
    }
    codes |= {
        normalize_name(name)
        for name, each in settings.items()
        if _is_positional_name(each.source) and normalize_name(each.source or "") in codes
    }
    written |= dict.fromkeys(codes, True)
    read_table = read if gate is None else partial(read_guarded, gate)
    # New rows come from a visible sheet, for every model.
    with use_old_reading(is_old_reading() and not partly), reading_new_rows(partly):
        table = read_table(
            path, encoding, sheet, header, lambda name: written.get(normalize_name(name), is_other_written)
        )
    table.columns.update(
        {name: clean_codes(cells) for name, cells in table.columns.items() if normalize_name(name) in codes}
    )
    if gate is not None:
        _require_common_names(own, settings)
    own, settings = _prefer_headings(own, table), _prefer_headings(settings, table)
    # At a site, a heading that a recipe's `encoding` has garbled must not switch off what is written about it.
    if needed is None and not partly and not (gate is not None and encoding):
        lacking = [name for name, each in settings.items() if not table.columns.has(each.source or name)]
        if lacking := list(filter(is_optional, lacking)):
            table.notes.append(f"has no column {', '.join(f'`{name}`' for name in lacking)}, which {site} describes")
            settings = {name: each for name, each in settings.items() if name not in lacking}
    if set(table.columns) <= {each.source for each in settings.values()}:  # the owner has named all columns
        table.notes[:] = [note for note in table.notes if not isinstance(note, HeaderNote)]
    settings = as_texts | dict(settings)
    if partly:
        for name, each in own.items():
            if (
                each.kind in ("number", "date")
                and table.columns.has(name)
                and not table.columns.has(each.source or name)
            ):
                raise DataError(f"`{path}` has `{name}`, but {site} reads it from `{each.source}`", "use that heading")
        own = {name: each for name, each in own.items() if table.columns.has(each.source or name)}
    if needed is not None:
        sources = {table.columns.resolve_name(each.source or name): each.kind for name, each in own.items()}
        for source in (source for source, kind in sources.items() if kind == "text"):
            cells = table.columns[source]
            table.columns[source] = cells.without(cells.text.str.contains(MISSING).fill_null(False))
        settings = {name: ColumnSettings(kind=others) for name in table.columns if name not in sources} | own
    elif partly:
        settings = {name: each for name, each in settings.items() if table.columns.has(each.source or name)}
    with report_failures(path), reading_new_rows(partly):
        columns = parse_columns(table, settings, site, _notations)
    columns.update({name: keys_as_numbers(columns[name]) for name, each in own.items() if each.kind is None})
    if table.origins is not None:
        columns.update({name: replace(each, origins=table.origins) for name, each in columns.items()})
    return table, columns


def _holds_codes(settings: ColumnSettings) -> bool:
    """Return whether the settings declare a categorical column without a `values` mapping."""
    return settings.kind == "category" and not settings.values


def _is_positional_name(source: str | None) -> bool:
    """Return whether a column name refers to a position, such as `column 3`."""
    return source is not None and re.fullmatch(r"column \d+", source) is not None


def _prefer_headings(settings: Mapping[str, ColumnSettings], table: Table) -> dict[str, ColumnSettings]:
    """Return the settings with positional sources (`column N`) dropped where the table has a heading of that name."""

    def has_heading(name: str, source: str | None) -> bool:
        """Return whether a column given by position appears in the table under its name instead."""
        return _is_positional_name(source) and not table.columns.has(source or "") and table.columns.has(name)

    return {
        name: each.model_copy(update={"source": None}) if has_heading(name, each.source) else each
        for name, each in settings.items()
    }


def _require_common_names(own: Mapping[str, ColumnSettings], settings: Mapping[str, ColumnSettings]) -> None:
    """Raise if a column is requested by its file heading.

    That would bypass the site's settings under the column's shared name.
    """
    renamed = {normalize_name(each.source) for each in settings.values() if each.source} - set(
        map(normalize_name, settings)
    )
    for name in own:
        if normalize_name(name) in renamed:
            raise DataRefused(f"`{SITE}` gives the column `{name}` another name", "use that name in the recipe")


def keys_as_numbers(column: Column) -> Column:
    """Convert an explicitly selected column that was inferred as a key back to numbers, if it is numeric."""
    numbers = unambiguous_numbers(column.values) if column.kind == "key" else None
    if numbers is None:
        return column
    return Column(column.name, "number", numbers, origins=column.origins, markers=column.markers)


def _concatenate_column(name: str, parts: Sequence[ByName[Column]], paths: Sequence[Path]) -> Column:
    """Concatenate one column across several files, reconciling their kinds and spellings.

    Raises:
        DataError: if a file lacks the column, or has it with an incompatible kind.
    """
    found = [part[name] for part in parts]
    kinds = {each.kind for each in found} - {"ignore"}
    if len(kinds) > 1 and not kinds & {"number", "date"}:  # few texts may all be different by chance
        kinds = {"category"}
    if kinds == {"key", "number"}:  # as one file's keys may not look like some
        kinds = {"key"}
    if len(kinds) > 1:
        held = ", ".join(f"`{path.name}`: {each.kind}" for each, path in zip(found, paths, strict=True))
        hint = _SERIAL_DATES if kinds == {"date", "number"} else f"write its `kind` below [columns.{name}]"
        raise DataError(f"column `{name}` differs between files: {held}", hint)
    kind = kinds.pop() if kinds else "ignore"
    dtype = pl.Float64 if kind in ("number", "date") else pl.String
    if kind == "category":  # a marker that is a category in one file is one in all
        names = {name for each in found if each.markers is not None for name in each.values.drop_nulls().unique()}
        found = [each.with_categories(names) if each.kind != "ignore" or each.is_empty else each for each in found]
    values = [each.values.clear(len(each.values)) if each.kind == "ignore" else each.values for each in found]
    whole, notes = pl.concat([each.cast(dtype) for each in values]), [each.note for each in found if each.kind == kind]
    if kind == "category" and not is_old_reading():
        whole = whole if get_split_options().is_old else _unite_whole_numbers(whole, values)
        whole, merged = merge_spellings(whole, any(each.exact for each in found))
        notes.append(merged)
    markers = None
    if any(each.markers is not None for each in found):
        empty = pl.Series(dtype=pl.String)
        markers = pl.concat([empty.clear(len(each.values)) if each.markers is None else each.markers for each in found])
    note, origins = "; ".join(dict.fromkeys(filter(None, notes))), join_origins([each.origins for each in found])
    exact = found[0].exact or (kind == "number" and any(each.exact for each in found))
    return replace(found[0], kind=kind, values=whole, note=note, origins=origins, markers=markers, exact=exact)


def _unite_whole_numbers(whole: pl.Series, files: Sequence[pl.Series]) -> pl.Series:
    """Return categories in which `1.0` of one file and `1` of another one are spelt as in most files."""
    names = [set(each.cast(pl.String).drop_nulls().unique()) for each in files]
    counts, spellings = Counter(name for own in names for name in own), dict[str, str]()
    for long in (name for name in counts if re.fullmatch(r"-?\d+\.0", name) and name[:-2] in counts):
        short = long[:-2]
        if not any(long in own and short in own for own in names):
            spellings |= {short: long} if counts[long] > counts[short] else {long: short}
    return whole.replace(spellings) if spellings else whole

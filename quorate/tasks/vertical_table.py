"""Your own table with its columns spread over several parties: predict a class from the columns of all of them.

Each party has a file with its columns and a key, by which the rows are matched. To try it, one file can be divided.
Files are read as those of the task `table`: `quorate data FILE` shows how, and writes `site.toml` to correct it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from quorate.core.errors import DataError, MissingFile, RecipeError
from quorate.tasks import Task, accuracy
from quorate.tasks.columns import ByName, Table
from quorate.tasks.columns.encoding import as_text, lookup_indices
from quorate.tasks.columns.kinds import Column
from quorate.tasks.columns.settings import Kind, setting_hint
from quorate.tasks.columns.tables import SITE, find_files, find_mapping, read_columns, read_rows
from quorate.tasks.data.new_rows import NewRows, find_key_column
from quorate.tasks.data_gate import get_gate
from quorate.tasks.readers import LIMIT, find, require_folder
from quorate.tasks.readers.keys import normalize_keys
from quorate.tasks.readers.lines import excerpt
from quorate.tasks.readers.old_reading import is_old_reading, use_old_reading
from quorate.tasks.vertical import PartyData, PartyModel, PartyTable, PartyTables
from quorate.tasks.vertical.binned import BinnedColumns
from quorate.tasks.vertical.encoding import Encoding, fit_encoding

PARTY = "{party}"
"""The placeholder for a party's name in a file name."""


def vertical_table(
    *,
    columns: dict[str, list[str]],
    label: str,
    key: str | None = None,
    data: Path | None = None,
    file: str = f"{PARTY}.csv",
    header: list[str] | None = None,
    text: list[str] | None = None,
    classes: int = 2,
    test: float = 0.2,
    bins: int = 16,
    hidden: int = 32,
    sheet: str = "",
    encoding: str = "",
    site: str = SITE,
) -> Task:
    """Predict the label of a row from the columns of all parties.

    Args:
        columns: the columns of each party, by the party's name; rank 0 is the first one, and has the labels, too.
        label: the column with the classes.
        key: the column that identifies a row; each party has it. None: all columns are in one file.
        data: the data folder.
        file: each party's table, below its data folder; {party} is replaced by the party's name, and "{party}.*"
            matches a file of any format. Without {party}, one file has all columns.
        header: the names of all columns, in their order, if the file has none.
        text: columns whose numbers are codes, such as postal codes.
        classes: number of different labels.
        test: the fraction of the rows that is held out for evaluation.
        bins: number of inputs into which each column is encoded.
        hidden: the width of each party's layer, whose outputs it sends, and of the hidden layer on top.
        sheet: the workbook sheet to read; "": the largest visible one.
        encoding: the encoding of a text file, such as "cp1250"; "": it is detected.
        site: the name of the file, in a table's folder or above it, in which the table's owner describes columns.

    Returns:
        A task with x (n, bins * columns), float32, and y (n,), int64: the place of the label among all, sorted.

    Raises:
        RecipeError: if the settings contradict each other, or one is out of range.
        DataError: if a file is missing or invalid.
    """
    _validate_settings(columns, label, key, file, header or (), text or ())
    if not (2 <= classes <= 2**16 and 0 <= test < 1 and 1 <= bins <= 1024 and 1 <= hidden <= 2**16):
        raise RecipeError(
            "`classes` is at least 2, `test` from 0 to below 1, `bins` from 1 to 1024, `hidden` at least 1; got"
            f" {classes}, {test:g}, {bins}, {hidden}",
            "leave them out to use the defaults",
        )
    first, encodings, labels = next(iter(columns)), dict[str, dict[str, Encoding]](), list[str]()
    notes = list[str]()  # which reading extends

    @use_old_reading(is_old_reading())
    def read_party_table(party: str) -> PartyTable:
        """Read a party's file, fit the encodings of its columns, and return its `PartyTable`."""
        (path,) = _find_party_file(data, file, party)
        needed: dict[str, Kind | None] = {name: "text" if name in (text or ()) else None for name in columns[party]}
        needed |= ({label: None} if party == first else {}) | ({} if key is None else {key: "key"})
        settings = find_mapping(require_folder(data), path, site).settings
        table, cells = read_columns(
            path, settings, needed, "ignore", encoding=encoding, sheet=sheet, header=header or (), site=site
        )
        notes.extend(f"{path.name}: {note}" for note in table.notes)
        assumed = [each for each in cells.values() if each.kind == "category" or "two digits" in each.note]
        notes.extend(f"`{each.name}`: {each.note}" for each in assumed if each.note)
        if len(table) > LIMIT // (4 * bins * max(1, len(columns[party]))):
            raise DataError(f"`{path}` has {len(table)} rows, which take too much memory", "a smaller `bins`")
        encodings[party] = {name: fit_encoding(cells[name], bins) for name in columns[party]}
        y = None
        if party == first:
            labels[:] = _sorted_labels(table, cells[label], classes)
            y = _class_indices(cells[label], labels)
        keys = None if key is None else normalize_keys(path, key, table.place, cells[key].values).to_list()
        return PartyTable(_encode_party_columns(encodings[party], cells, len(table), bins), y, keys, table.origins)

    tables = PartyTables(list(columns), read_party_table, _local_parties(columns, data, file), test)
    if get_gate() is not None:  # a site refuses and records files when it loads the task, and not later
        _ = [tables[party] for party in tables.here]

    @use_old_reading(is_old_reading())
    def read_prediction_rows(path: Path) -> NewRows:
        """Read the columns of all parties from one table, and encode them as those of the training data."""
        tables.require_all()
        _ = [tables[party] for party in columns]  # which learns the encodings
        needed = {name: each.kind_of_new_rows for own in encodings.values() for name, each in own.items()}
        rows = read_rows(
            path.parent,
            path.name,
            sheet,
            encoding,
            site,
            new_for=data,
            needed=needed,
            trained_on=file.replace(PARTY, first),
        )
        x = torch.cat(
            [_encode_party_columns(encodings[party], rows.columns, len(rows), bins)[:] for party in columns], dim=1
        )
        y = _class_indices(rows.columns[label], labels) if rows.columns.has(label) else None
        y = None if y is None or bool((y < 0).any()) else y
        keys = ("", []) if key is None else find_key_column(rows.columns, [*needed, label], key)
        return NewRows(x, y, *keys, labels)

    def model() -> nn.Module:
        """Build a `PartyModel` with one hidden layer for each party that has columns, and an MLP on top."""
        parts = {
            name: (bins * len(own), nn.Sequential(nn.Linear(bins * len(own), hidden), nn.ReLU())) if own else None
            for name, own in columns.items()
        }
        joined = hidden * sum(part is not None for part in parts.values())
        top = nn.Sequential(nn.Linear(joined, hidden), nn.ReLU(), nn.Linear(hidden, classes))
        return PartyModel(parts, top)

    train, evaluated = PartyData(tables, "train"), PartyData(tables, "test")
    return Task(
        model,
        functional.cross_entropy,
        train,
        evaluated,
        {"accuracy": accuracy},
        notes=notes,
        read_rows=read_prediction_rows,
    )


def _encode_party_columns(
    encodings: Mapping[str, Encoding], columns: ByName[Column], rows: int, bins: int
) -> BinnedColumns:
    """Encode one party's columns as binned inputs (n, bins * columns)."""
    return BinnedColumns.from_columns([encoding(columns[name]) for name, encoding in encodings.items()], rows, bins)


def _describe_parties(
    *,
    columns: Mapping[str, Sequence[str]],
    label: str,
    key: str | None,
    file: str,
    header: Sequence[str] | None,
    text: Sequence[str] | None,
    **_: Any,
) -> dict[str, str]:
    """Return a description of each party's columns and file; see `quorate.runs.recipe.builders.describe_parties`."""
    _validate_settings(columns, label, key, file, header or (), text or ())
    found = dict[str, str]()
    for party, own in columns.items():
        names = [*own, *([f"the label {label}"] if not found else []), *([] if key is None else [f"the key {key}"])]
        found[party] = f"{', '.join(names)}, from {file.replace(PARTY, party)}"
    return found


vertical_table.parties = _describe_parties  # type: ignore[attr-defined]


def _validate_settings(
    columns: Mapping[str, Sequence[str]],
    label: str,
    key: str | None,
    file: str,
    header: Sequence[str],
    text: Sequence[str],
) -> None:
    """Raise `RecipeError` if the settings for columns, label, key, file, header and text contradict each other."""
    if not any(columns.values()):
        raise RecipeError("`columns` names no column", '[task.columns]\nbank = ["age", "balance"]\nshop = ["orders"]')
    if (key is None) == (PARTY in file):
        if key is None:
            raise RecipeError("the rows of several files are matched by a key, but there is none", 'key = "id"')
        raise RecipeError(f"`{file}` is one file for all parties, whose rows need no key", f'file = "{PARTY}.csv"')
    for place, (party, own) in enumerate(columns.items()):
        if place and not own:
            raise RecipeError(
                f"`{party}` has no columns; only the first party, with the labels, needs none", "add some"
            )
        for name in own:
            if name in (label, key):
                what = "label" if name == label else "key"
                raise RecipeError(f"`{name}` is the {what}, and can't be a column of `{party}`", "leave it out there")
            if own.count(name) > 1:
                raise RecipeError(f"`{party}` has the column `{name}` twice", "leave one out")
    known = {name for own in columns.values() for name in own}
    if unknown := set(text) - known:
        raise RecipeError(f"`text` names `{min(unknown)}`, which is not a column of any party", "leave it out")
    if header and (missing := (known | {label}) - set(header)):
        raise RecipeError(f"`header` lacks the column `{min(missing)}`", "the names of all columns, in their order")


def _find_party_file(data: Path | None, file: str, party: str) -> list[Path]:
    """Return the path of a party's file, as a list of one.

    Raises:
        DataError: if there is none, or several.
    """
    found = find_files(data, file.replace(PARTY, party))
    if len(found) > 1:
        names = ", ".join(f"`{path.name}`" for path in found)
        raise DataError(f"`{party}` has several files: {names}", "leave one in the data folder, or name it by `file`")
    return found


def _local_parties(columns: Mapping[str, Sequence[str]], data: Path | None, file: str) -> list[str]:
    """Return the parties whose files this machine has.

    Raises:
        DataError: if it has none.
    """
    here = list[str]()
    for party in columns:
        with suppress(MissingFile):
            here += [party for _ in _find_party_file(data, file, party)]
    if not here:
        find(data, *(file.replace(PARTY, party) for party in columns))
    return here


def _sorted_labels(table: Table, column: Column, classes: int) -> list[str]:
    """Return the distinct labels, sorted, so that each one's index is its class.

    Raises:
        DataError: if a label is missing, or the number of distinct labels is not `classes`.
    """
    texts = as_text(column)
    if texts.null_count():
        row = table.place(int(texts.is_null().arg_true()[0]))
        marker = None if column.markers is None else column.markers.filter(texts.is_null())[0]
        setting = setting_hint(f'not_missing = ["{marker}"]', column.name, SITE)
        more = f"; if `{marker}` is a class, {setting}" if marker else ""
        raise DataError(
            f"`{table.path}`: row {row} has no label in `{column.name}`", f"fill it in, or leave out the row{more}"
        )
    different = texts.unique(maintain_order=True)
    if len(different) != classes:
        first = {text: int((texts == text).arg_true()[0]) for text in different.head(classes + 1)}
        shown = ", ".join(f"{excerpt(text)} (row {table.place(row)})" for text, row in first.items())
        raise DataError(
            f"`{table.path}` has {len(different)} different labels in `{column.name}`, not {classes}: {shown}",
            f"classes = {len(different)} in [task], if they are right",
        )
    return sorted(different)


def _class_indices(column: Column, labels: Sequence[str]) -> Tensor:
    """Return the classes (n,) of the rows; -1 for a missing or unknown label."""
    places = lookup_indices(
        as_text(column.with_categories(labels)), {label: place for place, label in enumerate(labels)}, -1
    )
    return torch.from_numpy(places.fill_null(-1).to_numpy().copy())

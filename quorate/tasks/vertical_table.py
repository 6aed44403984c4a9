"""Your own table with its columns spread over several parties: predict a class from the columns of all of them.

Each party has a file with its columns and a key, by which the rows are matched. To try it, one file can be divided.
Files are read as those of the task `table`: `quorate data FILE` shows how, and writes `site.toml` to correct it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.nn import functional

from quorate.core.errors import DataError, MissingFile, RecipeError
from quorate.tasks import Task, accuracy
from quorate.tasks.columns import Table
from quorate.tasks.columns.encoding import as_text
from quorate.tasks.columns.kinds import Column
from quorate.tasks.columns.tables import SITE, find_files, find_mapping, read_columns, read_rows
from quorate.tasks.columns.trained import TrainedColumns
from quorate.tasks.common.signature import get_fitted, get_stored_model
from quorate.tasks.common.split_options import get_split_options, use_split_options
from quorate.tasks.data_gate import get_gate
from quorate.tasks.data_gate.column_settings import Kind, setting_hint
from quorate.tasks.readers import LIMIT, find, require_folder
from quorate.tasks.readers.keys import normalize_keys
from quorate.tasks.readers.lines import excerpt
from quorate.tasks.readers.old_reading import is_old_reading, use_old_reading
from quorate.tasks.vertical import PartyData, PartyTable, PartyTables
from quorate.tasks.vertical.encoding import fit_encoding
from quorate.tasks.vertical.prediction import PartyEncodings, PartyPlaceholders, PartyReader
from quorate.tasks.vertical.table_model import TableModel, build_model_of_0_9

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

    The model is a logistic regression plus a network, which adds curves and interactions where the rows show them.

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
        bins: number of inputs of the network for each column. The regression tells 16 times as many categories apart.
        hidden: the width of each party's layer, whose outputs it sends, and of the hidden layer on top.
        sheet: the workbook sheet to read; "": the largest visible one.
        encoding: the encoding of a text file, such as "cp1250"; "": it is detected.
        site: the name of the file, in a table's folder or above it, in which the table's owner describes columns.

    Returns:
        A task with x (n, (bins + 2) * columns), float32, and y (n,), int64: the label's place among all, sorted.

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
    first = next(iter(columns))
    known = PartyEncodings.from_json(get_fitted())
    notes = list[str]()  # which reading extends

    @use_old_reading(is_old_reading())
    @use_split_options(get_split_options())  # a table is read at its first use, after the task is loaded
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
        if party not in known.columns:
            known.columns[party] = {name: fit_encoding(cells[name], bins) for name in columns[party]}
            known.readings[party] = TrainedColumns.describe(require_folder(data), settings, cells.values())
        y = None
        if party == first:
            known.labels = known.labels or _sorted_labels(table, cells[label], classes)
            y = known.find_classes(cells[label])
        keys = None if key is None else normalize_keys(path, key, table.place, cells[key].values).to_list()
        return PartyTable(known.encode(party, cells, len(table), bins), y, keys, table.origins)

    def make_up_table(party: str) -> PartyTable:
        """Return four rows of zeros."""
        return PartyTable(torch.zeros(4, known.count_inputs(bins) * len(columns[party])), torch.zeros(4).long())

    stored = get_stored_model()
    kind = PartyData
    if stored is None or stored.reads_data:
        tables = PartyTables(list(columns), read_party_table, _local_parties(columns, data, file), test)
    else:
        _require_encodings(stored.run, columns, known)
        tables = PartyTables(list(columns), make_up_table, test=0.5)
        kind = PartyPlaceholders
    if get_gate() is not None:  # a site refuses and records files when it loads the task, and not later
        _ = [tables[party] for party in tables.here]

    def complete_encodings() -> PartyEncodings:
        """Return the encodings of all parties; reading a table fits them."""
        _ = [tables[party] for party in columns if party not in known.columns]
        return known

    def model() -> nn.Module:
        """Build the layers of all parties, and those on top."""
        build = build_model_of_0_9 if known.has_only_bins else TableModel
        return build({name: len(own) for name, own in columns.items()}, bins, hidden, classes)

    read = partial(
        read_rows, sheet=sheet, encoding=encoding, site=site, new_for=data, trained_on=file.replace(PARTY, first)
    )
    train, evaluated = kind(tables, "train"), kind(tables, "test")
    return Task(
        model,
        functional.cross_entropy,
        train,
        evaluated,
        {"accuracy": accuracy},
        notes=notes,
        read_rows=PartyReader(columns, label, key, bins, complete_encodings, read),
        _fitted=known.to_json,
    )


def _require_encodings(run: Path, parties: Iterable[str], known: PartyEncodings) -> None:
    """Raise if a run's folder lacks the encoding of a party."""
    for rank, party in enumerate(parties):
        if party not in known.columns:
            raise MissingFile(
                f"`{run}` lacks the encoding of the columns of `{party}`, which that party has kept",
                f"copy `model-{rank:05d}.json` and `parameters-{rank:05d}.safetensors` from its run folder to here",
            )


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

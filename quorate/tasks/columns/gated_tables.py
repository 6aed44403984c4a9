"""Reads a table without its forbidden columns, so that their values can't influence anything that a task gets.

The usual reader guesses the separator, the encoding and the header from all cells, and then leaves out blank rows and
totals. Here the header is the row with the names that the site knows, and it alone gives the separator. The other
columns are dropped at once, so that the encoding and the rows to leave out follow from allowed cells only.
"""

from __future__ import annotations

import csv
import hashlib
import io
import re
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import NamedTuple

import polars as pl
import torch
from torch import Tensor

from quorate.core import limits
from quorate.core.errors import DataError
from quorate.tasks.columns import ByName, Cells, Table
from quorate.tasks.columns.delimited import MIXED_ENCODINGS, count_lines, require_rows
from quorate.tasks.columns.earlier_runs import began_before_0_10
from quorate.tasks.columns.files import is_delimited, keep_table_rows, read_cells, report_failures
from quorate.tasks.columns.layout import Header, find_header, is_header_row, name_columns
from quorate.tasks.columns.truncation import require_complete
from quorate.tasks.columns.value_labels import replace_codes
from quorate.tasks.data_gate.column_rules import SITE, ColumnRules
from quorate.tasks.data_gate.gate import DataGate
from quorate.tasks.data_gate.rules import DataRefused, fold_name, fold_names
from quorate.tasks.readers import open_content
from quorate.tasks.readers.dialect import SAMPLE, SEPARATORS, find_stated_separator, split_rows
from quorate.tasks.readers.lines import UTF_8, find_unicode_form, open_text
from quorate.tasks.readers.sniffing import holds_records
from quorate.tasks.readers.texts import WINDOWS, detect_8_bit_encoding, has_utf8_letters

_START = limits.HEADER_CHARACTERS  # characters in which the header is searched
_UNNAMED = re.compile(r"column ?\d+")
_NOT_UTF8 = re.compile("[\udc80-\udcff]")
_CODE_PAGES = (
    *(f"cp{number}" for number in (*range(1250, 1259), 437, 850, 852, 866, 874, 932, 949, 950)),
    *("gb18030", "euc_jp", "iso8859_2", "iso8859_5", "iso8859_15", "koi8_r", "mac_roman"),
)
"""Encodings tried on a non-UTF-8 heading: it is forbidden if any decoding is, whatever encoding the recipe names."""


def read_guarded(
    gate: DataGate,
    path: Path,
    encoding: str,
    sheet: str,
    header: Sequence[str],
    is_code: Callable[[str], bool],
    as_written: bool = False,
) -> Table:
    """Read the columns of a table that a gate allows, with the origins of its rows; see `columns.files.read`.

    Args:
        as_written: Whether all rows and cells stay as they are; see `columns.files.read_cells`.

    Raises:
        DataRefused: If the file is forbidden, has no allowed column, or its columns can't be told for certain.
        DataError: If it can't be read.
    """
    gate.require_file(path)
    rules = gate.find_column_rules(path)
    rule = rules.limiting_rule or ("person" if gate.rules.person else None)
    if header and (rule or rules.described):
        raise DataRefused(f"`{rule or SITE}` relies on this site's own column names, which `header` would replace")
    with gate.reading(path, by_columns=True), report_failures(path):
        table = _read_named_text(gate, rules, path, encoding) if rule and is_delimited(path) else None
        if table is None:
            locate = partial(_locate_in_sheet, rules, path) if rule else find_header
            table = _filter_allowed_columns(gate, rules, read_cells(path, encoding, sheet, header, is_code, locate))
        if table.origins is not None and len(table) and not gate.rules.person:
            gate.identities.note_table(int(table.origins[0, 0]), table.columns)
        table = table if as_written else keep_table_rows(table, is_code)
    if gate.rules.group_size > 1 and not gate.secret:
        gate.secret = _hash_cells(table)

    def line_number(row: int) -> int:
        """Return a row's line number in the file, which may re-read the file through the gate."""
        with gate.reading(path, by_columns=True):  # the number of a line is found by reading the file again
            return table.place(row)

    return replace(table, place=line_number)


def _hash_cells(table: Table) -> str:
    """Return a hash of a table's cells; unlike the file's, it does not depend on forbidden columns."""
    digest = hashlib.sha256()
    for cells in table.columns.values():
        digest.update("\n".join(cells.as_text().drop_nulls().to_list()).encode())
    return digest.hexdigest()


class _Choice(NamedTuple):
    """The indices of the allowed columns, and of the person id column if there is exactly one."""

    allowed: list[int]
    person: int | None


def _choose_allowed_columns(
    gate: DataGate, rules: ColumnRules, path: Path, names: Sequence[str], encoding: str = ""
) -> _Choice:
    """Decide which of a table's columns the rules allow, and record the decision in the gate."""
    readings = [_list_readings(name, encoding) for name in names]
    forbidden = {name for name, each in zip(names, readings, strict=True) if rules.find_forbidding_rule(each)}
    allowed, given, withheld = list[int](), list[str](), list[str]()
    for place, (name, each) in enumerate(zip(names, readings, strict=True)):
        is_copy = not rules.rules.columns and re.sub(r" \d+$", "", name) in forbidden  # the second `hiv` is `hiv 2`
        is_unnamed = rules.limiting_rule and _UNNAMED.fullmatch(name) and fold_name(name) not in rules.known
        is_allowed = not (name in forbidden or is_copy or is_unnamed)
        allowed += [place] if is_allowed else []
        (given if is_allowed else withheld).append(rules.list_names(each[:1])[-1])
    gate.record_columns(given, withheld, chain.from_iterable(map(rules.list_names, readings)))
    if not allowed:
        raise _refuse_table(rules, path, "allows no column of the table")
    people = [place for place, each in enumerate(readings) if rules.is_person(each)]
    return _Choice(allowed, people[0] if len(people) == 1 else None)


def _filter_allowed_columns(gate: DataGate, rules: ColumnRules, table: Table) -> Table:
    """Reduce a table that the ordinary reader has read to its allowed columns, and attach the rows' origins."""
    names = list(table.columns)
    if rules.limiting_rule and not fold_names(names) & rules.known:
        if all(map(_UNNAMED.fullmatch, names)):
            raise _refuse_table(rules, table.path, "names columns, and the table has no header")
        if len(names) == 1 and _may_be_several(names[0], table.columns[names[0]], rules.known):
            raise _refuse_table(rules, table.path, "names columns, and those of the table can't be told apart")
    headings = [table._get_variable(name).raw_name or name for name in names]
    allowed, person = _choose_allowed_columns(gate, rules, table.path, headings)
    ids = None if person is None else _list_ids(rules, table, names[person])
    origins = _assign_origins(gate, rules, table.path, len(table), ids)
    columns = ByName({names[each]: table.columns[names[each]] for each in allowed})
    variables = {name: each for name, each in table._variables.items() if name in columns}
    return replace(table, columns=columns, origins=origins, _variables=variables)


def _list_ids(rules: ColumnRules, table: Table, name: str) -> list[str | None]:
    """Return the cells of the column of people. Labels replace codes, which Stata's `encode` numbers anew per file."""
    labels = table._get_variable(name).labels
    undescribed = {code: label for code, label in labels.items() if rules.read_person(code) == code}
    return replace_codes(table.columns[name].as_text(), undescribed).to_list()


def _may_be_several(heading: str, cells: Cells, known: Collection[str]) -> bool:
    """Return whether a table's only column may really be several, joined by an unsupported separator such as spaces."""
    below = " ".join(each or "" for each in cells.as_text().head(1))  # the header, if the heading is a title
    return not re.fullmatch(r"\w+", heading) or bool(fold_names(re.split(r"\W+", below)) & set(known))


def _assign_origins(
    gate: DataGate, rules: ColumnRules, path: Path, rows: int, ids: Iterable[str | None] | None
) -> Tensor | None:
    """Return the origins of a table's rows: from the person ids if given, otherwise from the row numbers."""
    if ids is None:
        return gate.number_rows(path, torch.arange(rows))
    return gate.number_people(map(rules.read_person, ids))


def _refuse_table(rules: ColumnRules, path: Path, problem: str) -> DataRefused:
    """Return a `DataRefused` error for a table, whose message is the responsible rule's name followed by `problem`."""
    rule = "columns" if rules.rules.columns else rules.limiting_rule or "person"
    return DataRefused(f"`{rule}` {problem}", f"save `{path}` as a plain table, with one header in its first row")


def _list_readings(heading: str, encoding: str = "") -> list[str]:
    """Return the possible decodings of a heading that may not be valid UTF-8, the most likely one first."""
    if not _NOT_UTF8.search(heading):
        return [heading]
    found = list[str]()
    for each in (encoding or "cp1252", "cp1252", *_CODE_PAGES, "latin_1"):
        with suppress(LookupError, UnicodeError):
            found.append(_recode(heading, each))
    return found


def _recode(text: str, encoding: str) -> str:
    """Decode the original bytes of a text, which was read as UTF-8 with surrogate escapes, in another encoding."""
    return text if text.isascii() else text.encode("utf-8", "surrogateescape").decode(encoding)


def _score_header(rows: Sequence[Sequence[str]], known: Collection[str]) -> tuple[int, int]:
    """Find the candidate header row with the most known column names; return (that count, the row's index)."""
    scores = [
        len(fold_names(chain.from_iterable(map(_list_readings, row))) & set(known)) if is_header_row(row) else 0
        for row in rows
    ]
    best = max(scores, default=0)
    return best, scores.index(best) if scores else 0


def _require_titles_only(rules: ColumnRules, path: Path, rows: Sequence[Sequence[str]], header: int) -> None:
    """Raise if a row above the chosen header could also be the header, rather than a title."""
    filled = [sum(map(bool, row)) for row in rows[: header + 1]]
    if any(count > 1 and 2 * count > filled[-1] for count in filled[:-1]):
        raise _refuse_table(rules, path, "names columns, and the table's header can't be identified with certainty")


def _locate_in_sheet(rules: ColumnRules, path: Path, rows: Sequence[Sequence[str]], names: Sequence[str]) -> Header:
    """Return the header among the first rows of a workbook's sheet."""
    score, row = _score_header(rows, rules.known)
    if not score:
        return find_header(rows, names)
    _require_titles_only(rules, path, rows, row)
    return Header(row, row + 1, name_columns(rows[row]))


def _read_named_text(gate: DataGate, rules: ColumnRules, path: Path, encoding: str) -> Table | None:
    """Read the allowed columns of a delimited text file; None if it has no column that the site's rules name."""
    length = count_lines(path)
    with _open_text(path) as text:
        start, opened_as = text.read(_START), text.encoding
    if rules.limiting_rule and holds_records(start):
        raise _refuse_table(rules, path, "names columns, and this task can't identify the columns of JSON or XML")
    stated = find_stated_separator(start)
    tops = {each: _split_start(start, each) for each in stated or SEPARATORS}
    scores = {each: _score_header(rows, rules.known) for each, rows in tops.items() if rows}
    ranks = {each: (score, -row, len(tops[each][row])) for each, (score, row) in scores.items() if score}
    if not ranks:
        if rules.rules.columns and not any(map(_UNNAMED.fullmatch, rules.known)):
            raise _refuse_table(rules, path, "allows no column of the table")
        return None
    separator = max(ranks, key=lambda each: ranks[each])
    top, row = tops[separator], scores[separator][1]
    _require_titles_only(rules, path, top, row)
    names = name_columns(top[row])
    limits.require_columns(path, len(names))
    allowed, person = _choose_allowed_columns(gate, rules, path, names, encoding)
    require_rows(path, length, len(allowed), separator, opened_as)
    require_complete(path, opened_as, separator, len(names), row + 1)
    lines, cells = _read_body(path, separator, row + 1, len(names), [*allowed, *([] if person is None else [person])])
    ids = None if person is None else [_list_readings(each)[0] for each in cells.pop()]
    notes = [f"left out the {row} lines above the header"] if any(map(any, top[int(bool(stated)) : row])) else []
    columns = _decode_columns(path, [names[place] for place in allowed], cells, encoding, notes, opened_as != UTF_8)
    origins = _assign_origins(gate, rules, path, len(lines), ids)
    return Table(path, columns, lines.__getitem__, "." if separator == "," else "", notes, origins)


def _open_text(path: Path) -> AbstractContextManager[io.TextIOWrapper]:
    """Open a file of text. Unless it begins as UTF-16 or UTF-32, bytes that are not UTF-8 are kept as surrogates."""
    with open_content(path) as file:
        form = find_unicode_form(file.read(4))
    return open_text(path, form, "surrogateescape" if form == UTF_8 else "replace")


def _split_start(start: str, separator: str) -> list[list[str]]:
    """Parse the first rows of a text with a separator, stopping at the first error."""
    rows = list[list[str]]()
    with suppress(csv.Error):
        for row in islice(split_rows(io.StringIO(start), separator), SAMPLE):
            rows.append([cell.strip() for cell in row])
    return rows


def _read_body(
    path: Path, separator: str, skipped: int, width: int, places: Sequence[int]
) -> tuple[list[int], list[list[str]]]:
    """Read the rows below the header; return each row's line number, and the cells of the columns at `places`.

    Raises:
        DataError: If a row has more cells than the header, or a quotation does not end with its cell. The value of one
            column could end up in another one then.
    """
    lines, columns, line = list[int](), [list[str]() for _ in places], 1
    hint = (
        "put quotation marks around cells that contain the separator or a quotation mark, and give each column a name"
    )
    with _open_text(path) as text:
        reader = split_rows(text, separator, strict=True)
        try:
            for number, row in enumerate(reader):
                if number >= skipped and any(row):
                    if len(row) > width:
                        raise DataError(f"`{path}`: line {line} has more cells than the header", hint)
                    lines.append(line)
                    for column, place in zip(columns, places, strict=True):
                        column.append(row[place] if place < len(row) else "")
                line = reader.line_num + 1
        except csv.Error as error:
            raise DataError(f"`{path}`: line {line} can't be read: {error}", hint) from error
    return lines, columns


def _decode_columns(
    path: Path, names: list[str], cells: list[list[str]], encoding: str, notes: list[str], is_wide: bool
) -> ByName[Cells]:
    """Decode names and cells in the given encoding, or else in the one that they show, with a note.

    Args:
        is_wide: Whether the file is in UTF-16 or UTF-32, and so is decoded already.
    """
    if not encoding:
        raw = b"".join("\n".join([*each, ""]).encode("utf-8", "surrogateescape") for each in (names, *cells))
        if detect_8_bit_encoding(io.BytesIO(raw)) == WINDOWS:
            if not began_before_0_10() and has_utf8_letters(io.BytesIO(raw)):
                raise DataError(f"`{path}` is partly UTF-8, and partly not", MIXED_ENCODINGS)
            encoding = WINDOWS
            notes.append("read as Windows-1252")
    try:
        if encoding and not is_wide:
            names, *cells = ([_recode(text, encoding) for text in each] for each in (names, *cells))
    except (LookupError, UnicodeError) as error:
        raise DataError(f"`{path}` is not {encoding}", "name its encoding, such as cp1250") from error
    return ByName({name: Cells(pl.Series(each, dtype=pl.String)) for name, each in zip(names, cells, strict=True)})

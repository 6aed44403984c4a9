"""The columns of a click log: its separator and header, and which columns are label, numbers and categories."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from pathlib import Path

from quorate.core.errors import DataError, RecipeError, suggestion
from quorate.tasks.columns.earlier_runs import began_before_0_10
from quorate.tasks.readers.click_logs import CATEGORIES, COUNTS, MAX_FIELDS
from quorate.tasks.readers.dialect import detect_separator, is_filler, split_line
from quorate.tasks.readers.lines import excerpt
from quorate.tasks.readers.tables import is_title, normalize_name
from quorate.tasks.streaming.blocks import read_blocks

CRITEO = ("label", *COUNTS, *CATEGORIES)
KEY = "id"
_LABELS = ("label", "click", "clicked", "is_click")
_SAMPLE = 50  # lines in which the separator and the header are searched
_SAMPLE_CHARACTERS = 1 << 16  # of these lines, since CleverCSV is slow


@dataclass(frozen=True)
class Schema:
    """The roles of a click log's columns; case, whitespace and punctuation in their names are ignored.

    Args:
        label: The column with 1 for a click and 0 for none.
        numbers: The columns whose values are binned.
        categories: The columns whose values are hashed as they are written.
        columns: The names of all columns of files without a header; () for Criteo's.
        before_0_10: Whether the run began with version 0.9 or earlier, which hashes full-width letters as they are.
        scales: The name, the center and the scale of each column of numbers that is standardised before it is binned.
    """

    label: str
    numbers: tuple[str, ...]
    categories: tuple[str, ...]
    columns: tuple[str, ...] = ()
    before_0_10: bool = field(default_factory=began_before_0_10)
    scales: tuple[tuple[str, float, float], ...] = ()


@dataclass(frozen=True)
class Layout:
    """The physical layout of one click log file: separator, column names, and where the rows begin.

    Args:
        path: The file.
        separator: The character between cells.
        names: The names of all columns.
        offset: The number of bytes before the first row.
        line: The number of the line at that offset, counted from 1.
        titles: The number of lines with text that were left out above the header or the first row.
    """

    path: Path
    separator: str
    names: tuple[str, ...]
    offset: int
    line: int
    titles: int

    def has(self, name: str) -> bool:
        """Return whether the file has a column of this name."""
        return normalize_name(name) in map(normalize_name, self.names)

    def column_index(self, name: str) -> int:
        """Return the index of the named column.

        Raises:
            DataError: If the file has no such column, or several.
        """
        places = [place for place, each in enumerate(self.names) if normalize_name(each) == normalize_name(name)]
        if not places:
            raise DataError(f"`{self.path}` has no column `{name}`", suggestion(name, self.names))
        if len(places) > 1:
            raise DataError(f"`{self.path}` has {len(places)} columns named `{name}`", "rename all but one of them")
        return places[0]


def split_cells(line: str, separator: str) -> list[str]:
    """Return the cells of a line, without quotation marks and blanks around them."""
    return [cell.strip(" \r") for cell in split_line(line, separator)]


def read_layout(path: Path, schema: Schema, *, _keeps_blank_rows: bool = False) -> Layout:
    """Find the separator and the header of a file, which is the first line that names the label or all features.

    Raises:
        DataError: If the file is empty, or has neither a header nor the columns of a file without one.
    """
    start = b""
    with closing(read_blocks(path)) as blocks:
        while start.count(b"\n") < _SAMPLE and (block := next(blocks, b"")):
            start += block
    lines, offset = list[tuple[int, int, int, str]](), 0  # number, offset, length in bytes, text
    top = (1, 3 * start.startswith(b"\xef\xbb\xbf"))  # the number and offset of the first line that may be a row
    for number, raw in enumerate(start.split(b"\n", _SAMPLE)[:-1], 1):
        text, mark = raw.decode("utf-8-sig", "replace"), 3 * raw.startswith(b"\xef\xbb\xbf")
        if not is_filler(text):
            lines.append((number, offset + mark, len(raw) + 1 - mark, text))
        offset += len(raw) + 1
        if not lines and "sep=" in text:
            top = (number + 1, offset)
    if not lines:
        raise DataError(f"`{path}` has no rows", "give a file with one row per line")
    separator = detect_separator("".join(f"{text}\n" for *_, text in lines)[:_SAMPLE_CHARACTERS])
    rows = [split_cells(text, separator) for *_, text in lines]
    labels = set(map(normalize_name, [schema.label] if schema.label else _LABELS))
    features = set(map(normalize_name, schema.numbers + schema.categories))
    for titles, ((number, offset, length, _), cells) in enumerate(zip(lines, rows, strict=True)):
        names = set(map(normalize_name, cells))
        if (len(names - {""}) > 1 and names & labels) or 2 * len(names & features) > len(features):
            return Layout(path, separator, tuple(cells), offset + length, number + 1, titles)
    titles = next((place for place, cells in enumerate(rows) if not is_title(cells)), 0)
    number, offset, _, text = lines[titles]
    width = Counter(map(len, rows[titles:])).most_common(1)[0][0]
    columns = schema.columns or CRITEO
    if width == len(columns) + 1 and not any(cells[-1] for cells in rows[titles:]):  # each line ends with a separator
        columns = (*columns, "")
    unlabelled = tuple(name for name in columns if normalize_name(name) not in labels)
    if len(unlabelled) < len(columns) and width in (len(columns), len(unlabelled)):
        if _keeps_blank_rows and not titles:
            number, offset = top
        return Layout(path, separator, columns if width == len(columns) else unlabelled, offset, number, titles)
    wanted = f"`{schema.label}`" if schema.label else "`label` or `click`"
    raise DataError(
        f"`{path}` has no header with a column {wanted}: line {number} is {excerpt(text)}, with {width} columns",
        'label = "NAME" in [task]; without a header, name all columns: columns = ["label", "site", ...]',
    )


def complete_schema(given: Schema, layout: Layout, ignore: Sequence[str]) -> tuple[Schema, list[str]]:
    """Fill in the label, number and category columns that the settings leave open, using the first file's layout.

    Args:
        ignore: The columns that are not used as features.

    Returns:
        The whole schema, and the names of the columns that are not used.

    Raises:
        QuorateError: If a column is missing or has two roles, or there are no features or too many.
    """
    labels = [given.label] if given.label else [name for name in _LABELS if layout.has(name)]
    if len(labels) > 1:
        raise DataError(f"`{layout.path}` has the columns {' and '.join(labels)}", f'label = "{labels[0]}" in [task]')
    label = labels[0] if labels else _LABELS[0]
    named = Counter(layout.column_index(name) for name in (label, *given.numbers, *given.categories, *ignore))
    if twice := [layout.names[place] for place, count in named.items() if count > 1]:
        raise RecipeError(
            f"the column `{twice[0]}` is named twice in `label`, `numbers`, `categories` and `ignore`", "name it once"
        )
    free = [
        name for place, name in enumerate(layout.names) if place not in named and normalize_name(name) not in ("", KEY)
    ]
    schema = replace(given, label=label)
    if not given.categories:
        is_criteo = not given.numbers and all(layout.has(name) for name in COUNTS)
        counts = [name for name in free if is_criteo and normalize_name(name) in map(normalize_name, COUNTS)]
        categories = tuple(name for name in free if name not in counts)
        schema = replace(schema, numbers=(*given.numbers, *counts), categories=categories)
    features = schema.numbers + schema.categories
    if not 1 <= len(features) <= MAX_FIELDS:
        raise DataError(
            f"`{layout.path}` has {len(features)} columns with features; 1 to {MAX_FIELDS} are supported",
            'categories = ["site", ...] in [task]',
        )
    used = set(map(normalize_name, (label, *features)))
    return schema, [name or "one without a name" for name in layout.names if normalize_name(name) not in used]

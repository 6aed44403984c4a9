"""The page on forms of data: the code that reads users' files reads each example, and its result stands beside it."""

from __future__ import annotations

import datetime
import gzip
import re
from collections.abc import Callable, Sequence
from itertools import groupby
from pathlib import Path
from tempfile import TemporaryDirectory

import pages
import polars as pl
from PIL import Image

from quorate.tasks import images
from quorate.tasks.columns import MISSING, layout, workbooks
from quorate.tasks.columns.files import read
from quorate.tasks.columns.kinds import parse_columns
from quorate.tasks.columns.spellings import normalize_cell
from quorate.tasks.columns.written import read_dates, read_numbers
from quorate.tasks.readers.dialect import SEPARATORS

_NUMBERS = (
    *("1625.18", "1,625.18", "1625,18", "1.625,18", "1'625.18", "1\u2019625,18", "1 625,18", "1.62518e3"),
    "\uff11\uff16\uff12\uff15\uff0e\uff11\uff18",
    *("-5", "\u22125", "- 5", "(5)", "5-", "12 %", "12%", "\u20ac 12", "12 \u20ac", "12 mg", "EUR 12", "$12"),
    *("$(5)", "(5 %)", "US$12", "CHF 12.-", "12 sq ft", "$12/mo"),
)
_DATES = (
    *("2024-05-31", "2024/05/31", "31.5.2024", "31.05.24", "31/05/2024", "5/31/2024", "5/31/24", "31-05-2024"),
    *("31 May 2024", "31-May-2024", "31. May 2024", "May 31, 2024", "31-May-24", "31MAY24"),
    *("2024-05-31 12:00", "2024-05-31T12:00:00Z", "31.5.2024 12:00"),
)
_MISSING = (
    *("?", ".", "-", "--", "\u2013", "nan", "NaT", "null", "None", "nil", "<NA>", "NA", "N/A", "n.a.", "n. a.", "k.A."),
    *("#N/A", "#NULL!", "#DIV/0!", "#VALUE!", "#REF!", "#NAME?", "#NUM!"),
)
_TABLE = "name,age\nAnn,5\nZo\u00eb,7\n"
_ENCODINGS = {"UTF-8": "utf-8", "UTF-8 with a byte-order mark": "utf-8-sig", "UTF-16": "utf-16", "UTF-32": "utf-32"}
_SHOWN = {",": "`,`", ";": "`;`", "\t": "a tab", "|": "`|`"}


def written() -> dict[str, str]:
    """Return the page by its path in the reference.

    Raises:
        ValueError: if an example is no longer read.
    """
    intro = (
        "How files may be written for the tasks `table`, `images` and `text`. All rows of a column decide together."
        " What could mean two things is refused, with the row and what to write in `site.toml`; `quorate data FILE`"
        " shows how a table is read."
    )
    table = pages.table(("what", "written", "read as"), [*_files(), *_columns(), *_others()])
    return {"forms.md": pages.page("Forms of data", intro, table)}


def _files() -> list[tuple[str, str, str]]:
    """Return rows on encodings, separators, titles and totals."""
    with TemporaryDirectory() as folder:
        path = Path(folder) / "table.csv"

        def notes(content: str | bytes) -> str:
            path.write_bytes(content.encode() if isinstance(content, str) else content)
            table = read(path)
            if {name: each.as_text().to_list() for name, each in table.columns.items()} != {
                "name": ["Ann", "Zo\u00eb"],
                "age": ["5", "7"],
            }:
                raise ValueError(f"{content!r} is no longer read as the same table")
            return "; ".join(table.notes)

        for encoding in _ENCODINGS.values():
            notes(_TABLE.encode(encoding))
        notes(gzip.compress(_TABLE.encode()))
        for separator in SEPARATORS:
            notes(_TABLE.replace(",", separator))
        notes(f"sep=;\n{_TABLE.replace(',', ';')}")
        notes(_TABLE.replace("\n", "\n\n") + "name,age\n")
        title, total = notes(f"Patients of 2024\n\n{_TABLE}"), notes(f"{_TABLE}Total,12\n")
        guessed = notes(_TABLE.encode("cp1252"))
    pattern = layout.TOTAL.pattern.removesuffix(r"\b").encode("ascii").decode("unicode_escape")
    words = ", ".join(f"`{word}`" for word in pattern.strip("()").split("|"))
    return [
        ("table", f"{_suffixes(('.csv', '.tsv', '.txt'))}; also compressed by gzip", "text, see below"),
        (
            "table",
            _suffixes(workbooks.SUFFIXES),
            "the largest visible sheet, or `sheet`; numbers and dates as they are stored",
        ),
        ("table", _suffixes((".parquet", ".pq")), "its columns and their types"),
        ("table", _suffixes((".dta", ".sav", ".zsav", ".sas7bdat", ".xpt")), "with labels; needs the extra `studies`"),
        ("encoding", ", ".join(_ENCODINGS), "it is written"),
        ("encoding", "any other", f"Windows-1252, with a note ({guessed}), or as `encoding` says, such as `cp1250`"),
        ("encoding", "partly UTF-8, and partly not", "refused, with the first line that is not"),
        (
            "separator",
            ", ".join(_SHOWN[each] for each in SEPARATORS),
            "the one that makes a table, or that the first line names: `sep=;`",
        ),
        ("rows above the header", "titles, blank rows", f"nothing, with a note: {title}"),
        (
            "rows below the table",
            f"notes in a single cell; sums that begin with {words}",
            f"nothing, with a note: {total}",
        ),
        ("further header rows", "one or two rows of questions or units", "nothing, with a note"),
        ("rows between", "blank ones, and repeated headers", "nothing; but `predict` keeps rows of empty cells"),
    ]


def _columns() -> list[tuple[str, str, str]]:
    """Return rows on what cells hold."""
    found = [("number", *each) for each in _grouped(_NUMBERS, _number)]
    found += [("date", *each) for each in _grouped(_DATES, _day)]
    if wrong := [each for each in _MISSING if not re.match(MISSING, each)]:
        raise ValueError(f"{wrong} are no longer missing values")
    unclear = read_numbers(pl.Series(["1.625"])).unclear, read_dates(pl.Series(["5/6/2024"])).unclear
    if None in unclear:
        raise ValueError("nothing is unclear any more")
    return [
        *found,
        (
            "number or date",
            " or ".join(f"`{each}`" for each in unclear),
            "refused, if no other cell shows what is meant",
        ),
        (
            "missing value",
            ", ".join(f"`{each}`" for each in _MISSING) + "; an empty cell; capitals don't count",
            "missing, unless the other categories or `not_missing` show that it is one",
        ),
        ("category", "`yes`, `Yes`, `YES`", _category(["yes"] * 3 + ["Yes", "YES"])),
        ("category", "`no`, and in full width `\uff4e\uff4f`", _category(["no", "no", "\uff4e\uff4f"])),
        ("category", "`\u00e9` as one character, or as two", _category(["\u00e9", "e\u0301"])),
        ("category", "`term`, `term.`", _category(["term", "term", "term."])),
        ("category", "`None` beside `Mild`", _category(["None", "Mild"])),
        ("category", "`1_female`, `2_male`", _category(["1_female", "2_male"])),
        ("category", "`0012`, `12A`", _category(["0012", "0013", "0012", "12A"])),
    ]


def _others() -> list[tuple[str, str, str]]:
    """Return rows on images and texts."""
    known = Image.registered_extensions()
    if unknown := [each for each in images.SUFFIXES if each not in known]:
        raise ValueError(f"Pillow does not read {unknown}")
    return [
        (
            "image",
            _suffixes(images.SUFFIXES),
            "colours, or grey; upright, scaled by the shorter side and cut to a square",
        ),
        (
            "text",
            "a column of a table, or `.txt` files in Unicode or Windows-1252",
            "words and signs, and pairs of them",
        ),
    ]


def _grouped(examples: Sequence[str], value: Callable[[str], str]) -> list[tuple[str, str]]:
    """Return neighbouring examples with the same value, and this value."""
    return [(", ".join(f"`{each}`" for each in same), shown) for shown, same in groupby(examples, value)]


def _number(cell: str) -> str:
    (number,) = read_numbers(pl.Series([normalize_cell(cell)])).values
    if number is None:
        raise ValueError(f"`{cell}` is no longer read as a number")
    return f"{number:g}" if number.is_integer() else str(number)


def _day(cell: str) -> str:
    (days,) = read_dates(pl.Series([cell])).values
    if days is None:
        raise ValueError(f"`{cell}` is no longer read as a date")
    moment = datetime.datetime(1970, 1, 1) + datetime.timedelta(days=days)
    return moment.isoformat(" ", "minutes").removesuffix(" 00:00")


def _category(cells: list[str]) -> str:
    """Return the categories of a column."""
    with TemporaryDirectory() as folder:
        path = Path(folder) / "table.csv"
        path.write_text("\n".join(["a;b", *(f"{each};x y" for each in cells)]), encoding="utf-8")
        column = parse_columns(read(path), {}, "")["a"]
    if column.kind != "category":
        raise ValueError(f"{cells} are no longer categories")
    return ", ".join(f"`{each}`" for each in sorted(column.values.unique()))


def _suffixes(names: Sequence[str]) -> str:
    return ", ".join(f"`{each}`" for each in names)

"""The dialect of delimited text: which character separates its cells, and how they are quoted.

CleverCSV detects the separator. Cells are always quoted by `"`, since the lines that CleverCSV sees may have no quoted
cell, or an apostrophe in the place of one.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Iterable
from contextlib import suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from _csv import Reader

SEPARATORS = ",;\t|"
SAMPLE = 200
"""The number of leading rows in which the separator and the header are searched."""


def detect_separator(start: str) -> str:
    """Return the separator of a text that begins with `start`; a comma if it has a single column."""
    if stated := find_stated_separator(start):
        return stated
    sample = "".join(start.splitlines(keepends=True)[:SAMPLE]).replace("\0", "")
    if not any(each in sample for each in SEPARATORS[1:]):  # nothing to choose from
        return ","
    from clevercsv.detect import Detector

    dialect = Detector().detect(sample, delimiters=list(SEPARATORS))
    if dialect is None or not dialect.delimiter:
        return ","
    return dialect.delimiter


def find_stated_separator(start: str) -> str:
    """Return the separator that a text's first line states for Excel, as in `sep=;`; "" if it states none."""
    stated = re.match(r'"?sep=([^"\n])', start)
    return stated[1] if stated else ""


def is_filler(line: str) -> bool:
    """Return whether a line has only empty cells, or states the separator."""
    return not line.strip(f'{SEPARATORS} \r"') or re.fullmatch(r'"?sep=.?"?[,;\t|]*\r?', line) is not None


def split_rows(lines: Iterable[str], separator: str, *, strict: bool = False) -> Reader:
    """Return an iterator over the cells of each row, whose `line_num` counts the lines that it has read.

    Args:
        strict: Whether a quotation that does not end with its cell raises `csv.Error`.
    """
    return csv.reader(lines, delimiter=separator, skipinitialspace=True, strict=strict)


def split_line(line: str, separator: str) -> list[str]:
    """Return the cells of a row that takes one line."""
    if '"' in line:
        with suppress(csv.Error):
            return next(split_rows([line], separator))
    return line.split(separator)

"""Lines of a text file with their numbers, for error messages that name the line.

Editors and spreadsheets save the same text in several forms. UTF-8 and UTF-16 with or without a byte-order mark,
UTF-32, gzip, all three kinds of line ends, and a last line without one are read alike.
"""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from quorate.core.errors import DataError
from quorate.tasks.readers import DAMAGED, LIMIT, open_content
from quorate.tasks.readers.expansion import require_gzip_expansion

MAX_LINE_LENGTH = 2**16  # characters
UTF_8 = "utf-8-sig"  # with or without a byte-order mark
_END_OF_FILE = "\x1a"  # of DOS, whose `copy` still adds it
_ENCODINGS = {
    rb"\xff\xfe\0\0|\0\0\xfe\xff": "utf-32",
    rb"\xff\xfe|\xfe\xff": "utf-16",
    rb"[^\0]\0[^\0]\0": "utf-16-le",
    rb"\0[^\0]\0[^\0]": "utf-16-be",
}
"""Patterns for the first bytes of texts that are not UTF-8: a byte-order mark, or two wide ASCII characters."""
_EXPORT = "open it, and export the table as CSV, or the text as plain text"
_STATISTICAL = rb"<stata_dta>|[n-s][\x01\x02]\x01\0|\$FL[23]@|\0{12}\xc2\xea\x81|HEADER RECORD\*{7}LIB"
_PORTABLE = rb"(?s).{40}ASCII SPSS PORT FILE"  # after the same words in EBCDIC
_NO_TEXT = {
    _PORTABLE: ("an SPSS portable file (.por), which can't be read", "open it in SPSS or PSPP, and save it as .sav"),
    _STATISTICAL: (
        "a file of Stata, SPSS or SAS",
        "read it as a table, uncompressed and with its usual suffix: .dta, .sav, .sas7bdat or .xpt",
    ),
    rb"PK\x03\x04": ("a zip archive or a workbook, such as .xlsx", _EXPORT),
    rb"\xd0\xcf\x11\xe0": ("an old workbook or document, such as .xls", _EXPORT),
    rb"\{\\rtf": ("rich text", _EXPORT),
    rb"%PDF-": ("a PDF", _EXPORT),
    rb"BZh\d1AY&SY|\xfd7zXZ|\x28\xb5\x2f\xfd": ("compressed, but not by gzip", "decompress it"),
    rb"\s*<(!doctype )?html": ("a web page", "download the file itself; the page may say why it was sent instead"),
    rb"version https://git-lfs": ("a pointer of Git LFS, without the content", "git lfs pull"),
}
"""Patterns for the first bytes of files that are not plain text, each with a description and a hint."""


def read_lines(path: Path, longest: int = MAX_LINE_LENGTH) -> Iterator[tuple[int, str]]:
    """Yield the lines of a text file, which may be compressed by gzip.

    Args:
        longest: maximum number of characters in a line.

    Yields:
        (number, text): numbers count from 1; texts have no newline.

    Raises:
        DataError: if the file is missing, truncated, too long, no text or no valid gzip file, or a line is too long.
    """
    with open_content(path, compressed=path.suffix == ".gz") as stream:
        if path.stat().st_size > LIMIT:
            raise DataError(f"`{path}` has more than {LIMIT} bytes", "split the file")
        require_gzip_expansion(path)
        yield from _decode_lines(path, stream, longest)


def bad_line(path: Path, number: int, wrong: str) -> DataError:
    """Return a `DataError` for an invalid line of a file.

    Args:
        wrong: the problem, phrased to follow "line 7".
    """
    return DataError(f"`{path}`: line {number} {wrong}", DAMAGED)


def excerpt(text: str) -> str:
    """Return the start of a text from a file in printable form, without control characters."""
    return f"`{repr(text[:40])[1:-1]}`" if text else "nothing"


def refuse_other_formats(path: Path, start: bytes) -> None:
    """Raise if a file's first bytes show that it is not plain text, but e.g. a workbook, a PDF or a web page.

    Args:
        start: the first bytes of its content.

    Raises:
        DataError: if the file has another format; the message names it, and says what to do.
    """
    for pattern, (what, hint) in _NO_TEXT.items():
        if re.match(pattern, start.removeprefix(b"\xef\xbb\xbf"), re.IGNORECASE):
            raise DataError(f"`{path}` is {what}", hint)


def find_unicode_form(start: bytes) -> str:
    """Return the form of Unicode that a text's first four bytes show: UTF-16, UTF-32, or else `UTF_8`.

    Nothing else may decide for a stream, which is never seen whole, or at a site that withholds some of its cells.
    """
    return next((name for pattern, name in _ENCODINGS.items() if re.match(pattern, start)), UTF_8)


@contextmanager
def open_text(path: Path, encoding: str, errors: str = "strict") -> Iterator[io.TextIOWrapper]:
    """Open a file, which may be compressed by gzip, as text with line feeds. Within the context, cells may be long."""
    with open_content(path) as file:
        text = io.TextIOWrapper(file, encoding, errors)
        limit = csv.field_size_limit(min(LIMIT, 2**31 - 1))
        try:
            yield text
        finally:
            csv.field_size_limit(limit)
            text.detach()  # the outer context closes the file


def _decode_lines(path: Path, stream: BinaryIO, longest: int) -> Iterator[tuple[int, str]]:
    """Decode a binary stream, and yield (line number, text) while enforcing the limits on line and file size."""
    start = stream.peek(64)  # type: ignore[attr-defined]
    refuse_other_formats(path, start)
    encoding = find_unicode_form(start)
    number = read = 0
    text = io.TextIOWrapper(stream, encoding, newline=None)
    try:
        while line := text.readline(longest + 1):
            number, read = number + 1, read + len(line)
            if len(line) > longest:
                raise bad_line(path, number, f"has more than {longest} characters")
            if read > LIMIT:
                raise DataError(f"`{path}` decompresses to more than {LIMIT} bytes", "split the file")
            if line != _END_OF_FILE:
                yield number, line.removesuffix("\n")
    except UnicodeDecodeError as error:
        number += 1 + error.object[: error.start].count(b"\n")  # the lines before this block have been read
        name = encoding.upper().removesuffix("-SIG")
        raise DataError(
            f"`{path}`: line {number} is not {name}: byte {error.object[error.start]:#04x}", "save it as UTF-8"
        ) from error
    finally:
        text.detach()  # the caller closes the stream

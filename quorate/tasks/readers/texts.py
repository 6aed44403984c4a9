"""Whole files of plain text, in the encodings in which people save them."""

from __future__ import annotations

import codecs
import os
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from quorate.core import limits
from quorate.core.errors import DataError
from quorate.tasks.readers import LIMIT, open_file, require_all_columns
from quorate.tasks.readers.lines import detect_encoding, refuse_other_formats

_PIECE = 1 << 18  # bytes


def read_text(path: Path) -> str:
    """Read a text file in UTF-8, UTF-16, UTF-32 or else Windows-1252, with line endings converted to Unix style.

    Raises:
        DataError: if it can't be read, is no text, or has more than `LIMIT` bytes.
    """
    return read_utf8(path).content.decode()


class Utf8Text(NamedTuple):
    """The text of a file as UTF-8.

    Args:
        guess: a note on how the file was decoded, if it was not valid Unicode; else "".
    """

    content: bytes
    guess: str


def read_utf8(path: Path) -> Utf8Text:
    """Read a file like `read_text`, but as UTF-8 bytes: a `str` with one emoji takes four bytes for every character."""
    with open_file(path) as file:
        if os.fstat(file.fileno()).st_size > LIMIT:
            raise DataError(f"`{path}` has more than {LIMIT} bytes", "split the file")
        limits.require_memory(f"`{path}`", 2 * os.fstat(file.fileno()).st_size)
        raw = file.read()
    refuse_other_formats(path, raw[:64])
    encoding, guess = detect_encoding(raw[:4]), ""
    try:
        text = _to_utf8(raw, encoding)
    except UnicodeDecodeError:
        if encoding != "utf-8-sig" or is_mostly_utf8(raw):
            guess = "with U+FFFD in place of damaged characters"
        else:
            encoding, guess = "cp1252", "as Windows-1252, as they are not UTF-8; if that is wrong, save them as UTF-8"
        text = _to_utf8(raw, encoding, "replace")
    del raw
    if b"\0" in text:  # of a binary format, which may hold a table
        require_all_columns(path)
    return Utf8Text(text.replace(b"\r\n", b"\n").replace(b"\r", b"\n"), guess)


def is_mostly_utf8(raw: bytes) -> bool:
    """Return whether most non-ASCII characters are valid UTF-8, as in a UTF-8 file that was cut off."""
    beyond = damaged = 0
    for piece in decode_in_pieces(raw, errors="replace"):
        beyond += len(piece) - len(piece.encode("ascii", "ignore"))
        damaged += piece.count("\ufffd")
    return beyond > 2 * damaged


def _to_utf8(raw: bytes, encoding: str, errors: str = "strict") -> bytes:
    """Convert bytes in the given encoding to UTF-8 without a byte-order mark."""
    if encoding != "utf-8-sig" or errors != "strict":
        return b"".join(each.encode() for each in decode_in_pieces(raw, encoding, errors))
    for _ in decode_in_pieces(raw):  # raises unless it is UTF-8
        pass
    return raw.removeprefix(codecs.BOM_UTF8)


def decode_in_pieces(raw: bytes, encoding: str = "utf-8", errors: str = "strict") -> Iterator[str]:
    """Decode bytes incrementally, and yield the text in chunks.

    Raises:
        UnicodeDecodeError: if they have another encoding.
    """
    return codecs.iterdecode((raw[start : start + _PIECE] for start in range(0, len(raw), _PIECE)), encoding, errors)

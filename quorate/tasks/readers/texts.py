"""Turns bytes into text, in the encodings in which people save files."""

from __future__ import annotations

import codecs
import io
import os
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, NamedTuple

from quorate.core import limits
from quorate.core.errors import DataError
from quorate.tasks.readers import LIMIT, open_file, require_all_columns
from quorate.tasks.readers.lines import UTF_8, find_unicode_form, refuse_other_formats

WINDOWS = "cp1252"
_PIECE = 1 << 18  # bytes


def detect_encoding(file: BinaryIO) -> str:
    """Return the encoding of a whole file: UTF-16 or UTF-32 if it begins so, and otherwise `UTF_8` or `WINDOWS`."""
    form = find_unicode_form(file.read(4))
    file.seek(0)
    return detect_8_bit_encoding(file) if form == UTF_8 else form


def detect_8_bit_encoding(file: BinaryIO) -> str:
    """Return `UTF_8` if Python's codec can decode a whole file, and otherwise `WINDOWS`.

    Libraries that guess an encoding misread ordinary tables in UTF-8: chardet one whose first column is `BMI`, and
    charset-normalizer many short ones.
    """
    try:
        for piece in read_pieces(file):
            piece.decode()
    except UnicodeDecodeError:
        return WINDOWS
    return UTF_8


def has_utf8_letters(file: BinaryIO) -> bool:
    """Return whether a file that is not valid UTF-8 is partly so, and Windows-1252 would garble these parts.

    Two letters of Windows-1252 can be valid UTF-8 by chance, but then hardly for a character of Windows-1252 itself.
    """
    for piece in read_pieces(file):
        valid = piece.decode(errors="ignore")
        if piece.startswith(codecs.BOM_UTF8) or not valid.encode(WINDOWS, "ignore").isascii():
            return True
    file.seek(0)
    return _is_mostly_utf8(file)


def read_pieces(file: BinaryIO) -> Iterator[bytes]:
    """Yield a file in pieces of whole lines, so that no character of UTF-8 is divided, and little memory is needed."""
    while piece := file.read(_PIECE):
        yield piece + file.readline()


class Utf8Text(NamedTuple):
    """The text of a file as UTF-8.

    Args:
        guess: a note on how the file was decoded, if it was not valid Unicode; else "".
    """

    content: bytes
    guess: str


def read_utf8(path: Path) -> Utf8Text:
    """Read a text file as UTF-8 with line feeds. A `str` with one emoji would take four bytes for every character.

    Raises:
        DataError: if it can't be read, is no text, or has more than `LIMIT` bytes.
    """
    with open_file(path) as file:
        if os.fstat(file.fileno()).st_size > LIMIT:
            raise DataError(f"`{path}` has more than {LIMIT} bytes", "split the file")
        limits.require_memory(f"`{path}`", 2 * os.fstat(file.fileno()).st_size)
        raw = file.read()
    refuse_other_formats(path, raw[:64])
    text, guess = convert_to_utf8(raw, detect_encoding(io.BytesIO(raw)))
    del raw
    if b"\0" in text:  # of a binary format, which may hold a table
        require_all_columns(path)
    return Utf8Text(text.replace(b"\r\n", b"\n").replace(b"\r", b"\n"), guess)


def convert_to_utf8(raw: bytes, encoding: str) -> Utf8Text:
    """Convert prose from its detected encoding to UTF-8. Unlike in a table, a few damaged characters do no harm."""
    if encoding == UTF_8:
        return Utf8Text(raw.removeprefix(codecs.BOM_UTF8), "")
    is_damaged = encoding == WINDOWS and _is_mostly_utf8(io.BytesIO(raw))
    pieces = decode_in_pieces(raw, UTF_8 if is_damaged else encoding, "replace")
    text = b"".join(each.encode() for each in pieces)
    if encoding == WINDOWS and not is_damaged:
        return Utf8Text(text, "as Windows-1252, as they are not UTF-8; if that is wrong, save them as UTF-8")
    return Utf8Text(text, "with U+FFFD in place of damaged characters" if "\ufffd".encode() in text else "")


def _is_mostly_utf8(file: BinaryIO) -> bool:
    """Return whether most non-ASCII characters are valid UTF-8, as in a UTF-8 file that was cut off."""
    beyond = damaged = 0
    for piece in read_pieces(file):
        text = piece.decode(errors="replace")
        beyond += len(text) - len(text.encode("ascii", "ignore"))
        damaged += text.count("\ufffd")
    return beyond > 2 * damaged


def decode_in_pieces(raw: bytes, encoding: str = "utf-8", errors: str = "strict") -> Iterator[str]:
    """Decode bytes incrementally, and yield the text in chunks.

    Raises:
        UnicodeDecodeError: if they have another encoding.
    """
    return codecs.iterdecode((raw[start : start + _PIECE] for start in range(0, len(raw), _PIECE)), encoding, errors)

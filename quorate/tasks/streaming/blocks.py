"""A text file of any size as blocks of whole lines, in UTF-8 with line feeds.

An offset counts the bytes of the decompressed UTF-8 text. A plain file is read from any offset at once; gzip and UTF-16
files are decoded from their beginning up to the offset.
"""

from __future__ import annotations

import codecs
from collections.abc import Generator, Iterator
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from quorate.core.errors import DataError
from quorate.tasks.readers import open_content, open_file, require_all_columns
from quorate.tasks.readers.lines import UTF_8, find_unicode_form, refuse_other_formats

BLOCK_BYTES = 1 << 21
MAX_LINE_BYTES = 1 << 20
LINE_FEED = ord("\n")
_END_OF_FILE = b"\x1a"  # of DOS


def read_blocks(path: Path, offset: int = 0) -> Generator[bytes]:
    """Yield the text of a file in blocks, each of which ends with a line feed.

    Args:
        offset: The number of bytes to skip, which must end at a line boundary.

    Raises:
        DataError: If the file can't be read, is no text, or has a very long line.
    """
    require_all_columns(path)
    with open_content(path) as file:
        start = file.read(1 << 16)
    refuse_other_formats(path, start[:64])
    uses_returns = b"\r" in start and b"\n" not in start  # the line ends of old Macs
    rest = b""
    for chunk in _read_chunks(path, find_unicode_form(start[:4]), offset):
        text = chunk.replace(b"\r", b"\n") if uses_returns else chunk
        if end := text.rfind(b"\n") + 1:
            yield b"".join((rest, memoryview(text)[:end]))
            rest = b""
        rest += text[end:]
        if len(rest) > MAX_LINE_BYTES:
            raise DataError(f"`{path}` has a line of more than {MAX_LINE_BYTES:,} bytes", "write one row per line")
    if rest := rest.removesuffix(_END_OF_FILE):
        yield rest + b"\n"


def _read_chunks(path: Path, encoding: str, offset: int) -> Iterator[bytes]:
    """Yield the UTF-8 text of a file from an offset, in chunks that may end within a line."""
    with open_file(path) as file:
        is_plain = encoding == UTF_8 and file.read(2) != b"\x1f\x8b"
    while is_plain:  # no file stays open, as a simulation may have thousands of readers
        with open_file(path) as file:
            file.seek(offset)
            chunk = file.read(BLOCK_BYTES)
        if not chunk:
            return
        offset += len(chunk)
        yield chunk
    decoder = None if encoding == UTF_8 else codecs.getincrementaldecoder(encoding)()
    with open_content(path) as file:
        while chunk := file.read(BLOCK_BYTES):
            try:
                chunk = chunk if decoder is None else decoder.decode(chunk).encode()
            except UnicodeError as error:
                raise DataError(f"`{path}` is not valid {encoding.upper()}", "save it as UTF-8") from error
            if offset < len(chunk):
                yield chunk[offset:]
            offset = max(0, offset - len(chunk))


def find_rows(block: bytes, separator: str) -> NDArray[np.bool_]:
    """Return a mask of the block's lines that hold data, i.e. more than separators, whitespace and quotation marks."""
    text = np.frombuffer(block, np.uint8)
    ends = np.flatnonzero(text == LINE_FEED)
    is_filler = np.zeros(256, np.bool_)
    is_filler[list(f'{separator} \t\r"'.encode())] = True
    is_row = np.ones(len(ends), np.bool_)
    lines, places = np.arange(len(ends)), np.append(0, ends[:-1] + 1)
    while len(lines):  # all lines advance together to their first character that is no filler
        characters = text[places]
        is_row[lines[characters == LINE_FEED]] = False
        undecided = is_filler[characters]
        lines, places = lines[undecided], places[undecided] + 1
    return is_row

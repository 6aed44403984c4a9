"""Whole files of plain text, in the encodings in which people save them."""

from __future__ import annotations

import os
from pathlib import Path

from quorate.core import limits
from quorate.core.errors import DataError
from quorate.tasks.readers import LIMIT, open_file, require_all_columns
from quorate.tasks.readers.lines import encoding_of, refuse_other_formats


def read_text(path: Path) -> str:
    """Return the text of a file, in UTF-8, UTF-16 or UTF-32, or else Windows-1252; line ends are those of Unix.

    Raises:
        DataError: if it can't be read, is no text, or has more than `LIMIT` bytes.
    """
    with open_file(path) as file:
        if os.fstat(file.fileno()).st_size > LIMIT:
            raise DataError(f"`{path}` has more than {LIMIT} bytes", "split the file")
        limits.require_memory(f"`{path}`", 2 * os.fstat(file.fileno()).st_size)
        raw = file.read()
    refuse_other_formats(path, raw[:64])
    try:
        text = raw.decode(encoding_of(raw[:4]))
    except UnicodeDecodeError:
        text = raw.decode("cp1252", "replace")
    if "\0" in text:  # of a binary format, which may hold a table
        require_all_columns(path)
    return text.replace("\r\n", "\n").replace("\r", "\n")

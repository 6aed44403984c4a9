"""Refuses gzip files that expand beyond the limit, before a reader spends time and memory on their content.

The size that a gzip file states is that of its last member only, modulo 2^32, so the file has to be decompressed.
"""

from __future__ import annotations

import gzip
import io
import zlib
from contextlib import suppress
from pathlib import Path

from quorate.core import limits
from quorate.tasks.readers import DEFLATE, open_file

_BLOCK = 1 << 22  # bytes


def require_gzip_expansion(path: Path) -> None:
    """Raise if a gzip file, or any prefix of it, exceeds the decompression ratio limit; other files pass.

    Raises:
        DataError: if the file expands too much; the message gives the sizes.
    """
    with open_file(path) as file:
        if file.read(2) != b"\x1f\x8b" or file.seek(0, io.SEEK_END) * DEFLATE <= limits.FREE_EXPANSION:
            return
        file.seek(0)
        expanded = 0
        with suppress(EOFError, gzip.BadGzipFile, zlib.error), gzip.GzipFile(fileobj=file) as stream:  # readers say it
            # Further on, the limit of a file's content is the lower one.
            while file.tell() * limits.EXPANSION_RATIO < limits.FILE_BYTES and (block := stream.read(_BLOCK)):
                expanded += len(block)
                limits.require_expansion(path, expanded, file.tell())

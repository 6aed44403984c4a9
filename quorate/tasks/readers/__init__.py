"""Readers of data files, which treat their content as untrusted.

A reader checks the sizes in a header against the size of the file before it allocates memory, decompresses no more than
the header states, and never unpickles. Every problem becomes a `DataError` that names the file. At a site,
files are found and opened through `quorate.tasks.data_gate`.
"""

from __future__ import annotations

import gzip
import io
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import BinaryIO

from torch import Tensor

from quorate.core import limits
from quorate.core.errors import DataError, MissingFile
from quorate.core.own_inputs import note_input
from quorate.tasks.data_gate.gate import admit_file, get_gate

LIMIT = limits.FILE_BYTES  # bytes in memory of the arrays of one file
DEFLATE = 1032  # the largest compression ratio of gzip and zip
DAMAGED = "get the file again: it is damaged, or of another format than its name says"


_found: ContextVar[set[str] | None] = ContextVar("found", default=None)


@contextmanager
def recorded_files() -> Iterator[set[str]]:
    """Collect the paths of the files that tasks find in a data folder while the context lasts."""
    names = set[str]()
    token = _found.set(names)
    try:
        yield names
    finally:
        _found.reset(token)


def require_folder(data: Path | None) -> Path:
    """Return the data folder.

    Raises:
        DataError: if none was given, or it does not exist.
    """
    if data is None:
        raise MissingFile(
            "this task reads files, but no data folder was given", "give --data FOLDER or set QUORATE_DATA"
        )
    if not data.is_dir():
        raise DataError(
            f"data folder `{data}` does not exist", "give a folder that exists with --data FOLDER or QUORATE_DATA"
        )
    return data


def find(data: Path | None, *names: str) -> Path:
    """Return the first of several files that exists in the data folder.

    Args:
        data: the data folder; None if none was given.
        names: paths relative to the folder, in order of preference.

    Raises:
        DataError: if the folder or all of the files are missing.
        DataRefused: if a site's rules forbid the file that exists or, if none does, all of them.
    """
    data, gate = require_folder(data), get_gate()
    if gate is not None and not any(gate.allows_file(data / name) for name in names):
        gate.require_file(data / names[0], names[0])  # so that nobody learns whether a forbidden file exists
    for name in names:
        if (data / name).is_file():
            if gate is not None:
                gate.require_file(data / name, name)
            if (found := _found.get()) is not None:
                found.add(str(data / name))
            return data / name
    wanted = " or ".join(f"`{name}`" for name in names)
    raise MissingFile(f"data folder `{data}` holds no {wanted}", "put the file there, or give another --data FOLDER")


def require_all_columns(path: Path) -> None:
    """Raise if the site withholds columns of this file; for readers that read it whole or by column position.

    Raises:
        DataRefused: naming the rule.
    """
    if (gate := get_gate()) is not None:
        gate.require_no_column_rules(path)


@contextmanager
def open_file(path: Path) -> Iterator[BinaryIO]:
    """Open a file for reading in binary mode.

    Raises:
        DataError: for every error of the operating system and for lack of memory, also inside the `with` block.
        DataRefused: if a site's rules forbid the file, or columns of the table in it.
    """
    admit_file(path)
    note_input(path)
    try:
        if not path.is_file():
            raise DataError(f"`{path}` does not exist, or is not a file", "give the path of a file")
        with path.open("rb") as file:
            yield file
    except OSError as error:
        raise DataError(f"`{path}` can't be read: {error.strerror or error}", "check the file's permissions") from error
    except MemoryError as error:
        raise out_of_memory(path) from error


def out_of_memory(path: Path) -> DataError:
    """Return the `DataError` for running out of memory while reading a file."""
    return DataError(f"`{path}` can't be read: the memory ran out", "split the file, or use a machine with more memory")


@contextmanager
def open_content(path: Path, compressed: bool = False) -> Iterator[BinaryIO]:
    """Open a file for reading in binary mode, and decompress it if it begins as a gzip file does.

    Args:
        compressed: whether to require that the file is a gzip file.

    Raises:
        DataError: if the operating system or gzip reports an error, also inside the `with` block.
    """
    with open_file(path) as file:
        try:
            if compressed or file.peek(2)[:2] == b"\x1f\x8b":  # type: ignore[attr-defined]
                with io.BufferedReader(gzip.GzipFile(fileobj=file)) as stream:
                    yield stream
            else:
                yield file
        except EOFError as error:
            raise DataError(f"`{path}` is truncated: its gzip stream has no end", DAMAGED) from error
        except (gzip.BadGzipFile, zlib.error) as error:
            raise DataError(f"`{path}` is not a valid gzip file: {error}", DAMAGED) from error


def require_labels(path: Path, y: Tensor, samples: int, classes: int) -> None:
    """Check that a file holds one label in 0 ... classes - 1 per sample.

    Args:
        path: the file, for the message.
        y: (n,), its labels, uint8.

    Raises:
        DataError: if n is not `samples`, or a label is too large.
    """
    if len(y) != samples:
        raise DataError(f"`{path}` holds {len(y)} labels for {samples} images", "use two files of the same data set")
    if int(y.max()) >= classes:
        at = int(y.argmax())
        raise DataError(f"`{path}`: label {y[at]} of sample {at} is not in 0 ... {classes - 1}", DAMAGED)

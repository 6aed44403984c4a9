"""Size limits for files and recipes, listed in `docs/limits.md`, and the checks that enforce them.

A file is checked by the sizes that it declares, before it is decompressed. Limits that depend on the machine's memory
should reject only data that can't fit, so the estimates that they are compared with are low.
"""

from __future__ import annotations

import os
import resource
from contextlib import suppress
from pathlib import Path

from quorate.core import units
from quorate.core.errors import DataError

FILE_BYTES = 1 << 32
"""Maximum bytes of a data file's content, and of the arrays built from it."""
FREE_EXPANSION, EXPANSION_RATIO = 1 << 28, 200
"""A compressed file may expand to this many bytes, or to this multiple of its size, whichever is more."""
COLUMNS = 100_000
CELL_BYTES = 24
"""Bytes of memory per table cell during reading, not counting its text; each row costs one extra cell."""
FREE_TABLE, TABLE_RATIO = 1 << 29, 1000
"""A table may take this many bytes of memory, or this multiple of its file's size, whichever is more."""
LINE_BYTES = 1 << 26
"""Maximum bytes in a line of a table, and maximum characters in a line of JSON."""
HEADER_CHARACTERS = 1 << 20
"""A table's header must end within this many characters from the start of the file."""
WORKBOOK_BYTES, WORKBOOK_RATIO = 700 << 20, 100
"""Memory limit for reading a workbook: a fixed number of bytes, plus this multiple of the file's size."""
WORKBOOK_SECONDS, WORKBOOK_SECONDS_PER_MB = 4, 10
"""CPU time limit for reading a workbook: fixed seconds, plus seconds per megabyte of the file."""
WORKBOOK_IDLE_SECONDS = 10
"""How long the process that reads a workbook may sleep without using the processor."""
SHEET_ROWS, SHEET_COLUMNS, SHEET_CHARACTERS = 1_048_576, 16_384, 32_767
"""Maximum rows and columns of an .xlsx sheet, and maximum characters in a cell."""
IMAGE_PIXELS = 178_956_970
"""Maximum pixels in one image; the same as Pillow's limit."""
TOML_BYTES = 1 << 23
TOML_KEYS = 500_000
"""Maximum number of keys in a TOML text; each part of a dotted key counts."""
NESTING = 100
"""Maximum nesting depth of tables and lists in TOML. pyarrow has the same limit for columns in Parquet."""
WORKERS = 1_000_000
THREADS = 4096
LAYERS = 1000
MICRO_BATCHES = 10_000
FACTORS = 1 << 16
REPETITIONS = 100_000
"""Maximum count of anything prepared or repeated within a single step or round, such as local epochs."""
TIMEOUT = 10**9
"""Maximum timeout in seconds; the system's timers can't wait much longer."""
WHOLE_NUMBER = 2**63 - 1
"""The largest integer of TOML, and of PyTorch's sizes."""
SEED = 2**62 - 1
SMALLEST_FLOAT, LARGEST_FLOAT = 2.0**-126, (2 - 2.0**-23) * 2.0**127
"""The range of float32's normal numbers."""

_CGROUPS = ("/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes")


def machine_memory() -> int:
    """Return the bytes available to this process: RAM plus swap, or a lower container or `ulimit` limit."""
    found = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]
    with suppress(OSError, IndexError, ValueError):
        found[0] += 1024 * int(Path("/proc/meminfo").read_bytes().partition(b"SwapTotal:")[2].split()[0])
    for name in _CGROUPS:
        with suppress(OSError, ValueError):  # without a limit, the file says "max"
            found.append(int(Path(name).read_bytes()))
    found += [resource.getrlimit(kind)[0] for kind in (resource.RLIMIT_AS, resource.RLIMIT_DATA)]
    return min(each for each in found if each > 0)


def describe_shortage(what: str, needed: float) -> str | None:
    """Return a message saying that something does not fit into the machine's memory; None if it may fit.

    Args:
        what: the subject of the sentence, such as "a batch of 5 samples".
        needed: a lower bound of the required bytes.
    """
    if needed <= (memory := machine_memory()):
        return None
    return f"{what} would take at least {units.size(needed)} of memory, and this machine allows {units.size(memory)}"


def require_memory(what: str, needed: float, hint: str = "split the file, or use a machine with more memory") -> None:
    """Raise an error if data can't fit into the machine's memory; see `describe_shortage`.

    Raises:
        DataError: if it can't fit; the message gives both sizes.
    """
    if problem := describe_shortage(what, needed):
        raise DataError(problem, hint)


def require_expansion(path: Path, expanded: int, compressed: int) -> None:
    """Reject a file, or a part of one, whose compression ratio is implausibly high (a decompression bomb).

    Raises:
        DataError: if the ratio is too high; the message gives both sizes.
    """
    if expanded > max(FREE_EXPANSION, EXPANSION_RATIO * compressed):
        raise DataError(
            f"`{path}` expands from {units.size(compressed)} to {units.size(expanded)} or more, which is over"
            f" {EXPANSION_RATIO} times its size",
            "if the data really is that large, save it without compression, or split it",
        )


def require_columns(path: Path, columns: int) -> None:
    """Refuse a table with too many columns.

    Raises:
        DataError: if there are more than `COLUMNS`.
    """
    if columns > COLUMNS:
        raise DataError(
            f"`{path}` has {columns:,} columns or more; a table may have {COLUMNS:,}",
            "save it with the columns that you need",
        )


def most_rows(path: Path, columns: int) -> int:
    """Return the largest number of rows that `require_table` allows for a table without text."""
    return min(machine_memory(), _table_bytes(path)) // ((columns + 1) * CELL_BYTES)


def _table_bytes(path: Path) -> int:
    """Return the memory limit in bytes for the table in a file, based on the file's size."""
    return max(FREE_TABLE, TABLE_RATIO * path.stat().st_size)


def require_table(path: Path, rows: int, columns: int, text: int = 0) -> None:
    """Refuse a table that has too many columns, can't fit into the machine's memory, or is far larger than its file.

    Args:
        text: total bytes of the table's text cells.

    Raises:
        DataError: if a limit is exceeded; the message names it.
    """
    require_columns(path, columns)
    what, needed = f"`{path}`: {rows:,} rows of {columns:,} columns", rows * (columns + 1) * CELL_BYTES + text
    require_memory(what, needed)
    if needed > _table_bytes(path):
        raise DataError(
            f"{what} would take at least {units.size(needed)} of memory, which is over {TABLE_RATIO:,} times the"
            f" file's size of {units.size(path.stat().st_size)}",
            "if the table really is that large, save it as CSV without compression, with all cells of each row",
        )

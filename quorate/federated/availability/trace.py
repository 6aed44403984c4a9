"""The availability of each client is read from a file: lines `client,from,until` or JSON with these keys, in seconds.

A client that is not in the file is never available.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterator, Sequence
from functools import lru_cache
from pathlib import Path

from quorate.core.cluster import Seconds
from quorate.core.errors import DataError, RecipeError
from quorate.core.prng import Rand
from quorate.federated.availability.common.spans import Spans
from quorate.tasks.readers.lines import excerpt, read_lines
from quorate.tasks.readers.tables import plain_number, read_table

_KEYS = ("client", "from", "until")


def trace(client: int, rand: Rand, *, file: Path, folder: Path, repeat: Seconds | None = None) -> Spans:
    """Return one client's availability, read from a trace file.

    Args:
        file: CSV, with or without a header, or JSON lines.
        folder: the recipe's folder; `file` is relative to it.
        repeat: seconds after which the trace is repeated; None: never.

    Raises:
        DataError: if the file can't be read.
        RecipeError: if `repeat` is 0.
    """
    if repeat is not None and repeat <= 0:
        raise RecipeError(f"`repeat` is seconds, above 0; got {repeat:g}", 'repeat = "24 h"')
    return Spans(_read_trace(folder / file).get(client, ()), math.inf if repeat is None else repeat)


@lru_cache(maxsize=4)
def _read_trace(path: Path) -> dict[int, list[tuple[float, float]]]:
    """Read a trace file, and return the intervals (from, until) of every client."""
    found: dict[int, list[tuple[float, float]]] = {}
    for number, cells in _read_rows(path):
        try:
            client, start, end = _parse_row(cells)
        except (ValueError, LookupError, TypeError) as error:
            raise DataError(
                f"`{path}`, line {number}, is not `client,from,until` with numbers and from < until:"
                f" {excerpt(','.join(cells))}",
                "0,3600,7200",
            ) from error
        found.setdefault(client, []).append((start, end))
    if not found:
        raise DataError(f"`{path}` has no rows, so that no client would ever be available", "0,3600,7200")
    return found


def _read_rows(path: Path) -> Iterator[tuple[int, list[str]]]:
    """Yield the line number and cells of each row of a CSV or JSON lines file."""
    first = next((text for _, text in read_lines(path) if text.strip()), "")
    if not first.lstrip().startswith("{"):
        yield from read_table(path, _KEYS, header=",".join(_KEYS), decimals=_KEYS, optional=True)
        return
    for number, text in read_lines(path):
        if text.strip():
            try:
                held = json.loads(text)
                yield number, [str(held[key]) for key in _KEYS]
            except (ValueError, LookupError, TypeError):
                yield number, [text]


def _parse_row(cells: Sequence[str]) -> tuple[int, float, float]:
    """Parse a row's cells as (client, from, until), raising `ValueError` if they are invalid."""
    client, start, end = int(plain_number(cells[0])), float(cells[1]), float(cells[2])
    if client < 0 or len(cells) != len(_KEYS) or not -math.inf < start < end:
        raise ValueError("out of order")
    return client, start, end

"""Files of JSON lines: appending, reading, and the metrics of a run.

A crash or a full disk can leave a torn last line. It never hides or damages the lines that are appended after it.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from math import isfinite
from os import SEEK_END
from pathlib import Path
from typing import Any

from quorate.core.errors import DataError
from quorate.core.files import to_json, write_atomically
from quorate.core.warning_kinds import Expense, issue_warning

_TAIL = 4096  # bytes that `read_tail` reads at first


def append_line(path: Path, text: str, *, drop_torn: bool = False) -> None:
    """Append the JSON text of an object as a line of its own. The file is created if it is missing.

    Args:
        drop_torn: remove a torn last line, so that strict readers accept the file. Needs a single writer.
    """
    with path.open("a+b") as file:
        file.seek(max(file.tell() - 1, 0))
        separator = b"" if file.read(1) in (b"\n", b"") else b"\n"
        if separator and drop_torn:
            file.seek(0)
            last = file.read().rpartition(b"\n")[2]
            if _parse(last.decode(errors="replace")) is None:
                file.truncate(file.tell() - len(last))
                separator = b""
        file.write(separator + text.encode() + b"\n")


def write_lines(path: Path, lines: Iterable[Mapping[str, Any]]) -> None:
    """Replace a file of JSON lines atomically."""
    write_atomically(path, "".join(to_json(line) + "\n" for line in lines).encode())


def read_lines(path: Path, *, warn: bool = True) -> list[dict[str, Any]]:
    """Return the objects in a file of JSON lines; [] if it is missing. Torn and invalid lines are skipped.

    Args:
        warn: warn of skipped lines, except for a last one without a newline, which may still be being written.
    """
    texts = path.read_bytes().decode(errors="replace").split("\n") if path.exists() else []
    lines = [_parse(text) for text in texts]
    damaged = [number for number, text in enumerate(texts[:-1], 1) if lines[number - 1] is None and text.strip()]
    if damaged and warn:
        more = f", and {len(damaged) - 1} more" if len(damaged) > 1 else ""
        issue_warning(Expense(f"`{path}` is damaged: skipped line {damaged[0]}{more}"), stacklevel=2)
    return [line for line in lines if line is not None]


def read_tail(path: Path, step: int) -> list[dict[str, Any]]:
    """Return the lines of a metrics file after a step, and at least one earlier line if there is one."""
    with suppress(FileNotFoundError), path.open("rb") as file:
        size, length = file.seek(0, SEEK_END), _TAIL
        while True:
            file.seek(max(0, size - length))
            lines = parse_lines(file.read().decode(errors="replace"))
            if length >= size or (lines and lines[0]["step"] <= step):
                return lines
            length *= 4
    return []


def read_records[T](path: Path, convert: Callable[[Any], T], problem: str, hint: str = "") -> tuple[T, ...]:
    """Convert each line of a file of JSON lines, for readers that need all of them. A torn last line is ignored.

    Args:
        problem: error text for any other invalid line; it follows e.g. "line 7".

    Raises:
        DataError: if the file can't be read, or a line can't be parsed or converted.
    """
    try:
        texts = path.read_bytes().decode(errors="replace").rstrip().split("\n")
    except OSError as error:
        raise DataError(f"`{path}` can't be read: {error.strerror}") from error
    records = []
    for number, text in enumerate(texts, 1):
        try:
            records += [convert(json.loads(text))] if text.strip() else []
        except (ValueError, TypeError, LookupError, AttributeError, OverflowError, RecursionError) as error:
            if number < len(texts) or not isinstance(error, json.JSONDecodeError):
                raise DataError(f"`{path}` is damaged: line {number} {problem} ({str(error)[:80]})", hint) from error
    return tuple(records)


def parse_lines(text: str) -> list[dict[str, Any]]:
    """Return the objects in a text of JSON lines. Torn and invalid lines are skipped."""
    return [line for line in map(_parse, text.split("\n")) if line is not None]  # `splitlines` would split at U+2028


def _parse(text: str) -> dict[str, Any] | None:
    """Parse one line as a JSON object; return None if it is invalid or not an object."""
    try:
        value = json.loads(text)
    except (ValueError, RecursionError):
        return None
    return value if isinstance(value, dict) else None


class Metrics:
    """Writes a run's metrics as JSON lines and TensorBoard events.

    Args:
        path: path of the JSON lines file.
        events: folder for TensorBoard events; None to write no events.
        after: the step from which a run resumes; lines of later steps are removed.
    """

    def __init__(self, path: Path, events: Path | None, after: int) -> None:
        """Drop the lines of steps later than `after`, and open the JSON lines and TensorBoard files for writing."""
        kept = [line for line in read_lines(path) if line["step"] <= after]
        write_lines(path, kept)
        self._file = path.open("a")
        self._last: tuple[int, int, dict[str, Any]] | None = None
        if kept:
            self._last = kept[-1]["step"], self._file.tell() - len(to_json(kept[-1]) + "\n"), kept[-1]
        self._events = None
        if events is not None:
            from quorate.core.tensorboard_events import TensorBoardEvents

            self._events = TensorBoardEvents(events, after)

    @property
    def last(self) -> int:
        """The step of the last line, 0 if there is none."""
        return self._last[0] if self._last is not None else 0

    def write(self, line: dict[str, Any]) -> None:
        """Write one line; a second one of the same step is merged into the first."""
        before: dict[str, Any] = {}
        if self._last is not None and self._last[0] == line["step"]:
            _, offset, before = self._last
            self._file.truncate(offset)
            line = before | {name: value for name, value in line.items() if value is not None}
        self._file.seek(0, SEEK_END)
        self._last = line["step"], self._file.tell(), line
        self._file.write(to_json(line) + "\n")
        self._file.flush()
        if self._events is not None:
            known = {name: value for name, value in line.items() if value is not None and isfinite(value)}
            new = {name: value for name, value in known.items() if name != "step" and value != before.get(name)}
            self._events.write(line["step"], new)

    def close(self) -> None:
        """Close the files."""
        self._file.close()
        if self._events is not None:
            self._events.close()

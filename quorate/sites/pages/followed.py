"""Follow growing JSON lines files, like `tail -f`, so that a page that is refreshed reads each line only once."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from os import SEEK_END
from pathlib import Path
from typing import Any

from quorate.core.jsonl import parse_lines

_EVENTS, _PROBLEMS = 100, 10  # that are kept


class Followed:
    """Incrementally reads a growing JSON lines file, and keeps its last lines.

    Args:
        last: number of lines to keep.
        each: callback that is called once with every line.
    """

    def __init__(self, path: Path, last: int, each: Callable[[dict[str, Any]], None] = lambda line: None) -> None:
        """Prepare to follow a JSON lines file, keeping the `last` lines and calling `each` for every new one."""
        self._path, self._each, self._read = path, each, 0
        self._last = deque[dict[str, Any]](maxlen=last)
        self._lock = threading.Lock()

    def lines(self) -> list[dict[str, Any]]:
        """Return the last lines, the newest first."""
        with self._lock:
            if self._path.exists():
                with self._path.open("rb") as file:
                    if file.seek(0, SEEK_END) < self._read:  # it has been emptied, or replaced by a backup
                        self._read = 0
                    file.seek(self._read)
                    complete = file.read().rpartition(b"\n")
                self._read += len(complete[0]) + len(complete[1])
                for line in parse_lines(complete[0].decode(errors="replace")):
                    self._each(line)
                    self._last.append(line)
            return list(self._last)[::-1]


class Events(Followed):
    """The `events.jsonl` of a queue or a site."""

    def __init__(self, folder: Path) -> None:
        """Prepare to follow the folder's `events.jsonl`, and to remember the problems that it reports."""
        super().__init__(folder / "events.jsonl", _EVENTS, self._remember_problem)
        self._problems: dict[tuple[str, str], dict[str, Any]] = {}

    def _remember_problem(self, line: dict[str, Any]) -> None:
        """Keep an event that needs attention.

        It replaces an earlier equal event, and the oldest events beyond the limit are dropped.
        """
        if line.get("problem"):
            what = line["training"], line["text"]
            self._problems.pop(what, None)
            self._problems[what] = line
            if len(self._problems) > _PROBLEMS:
                del self._problems[next(iter(self._problems))]

    def problems(self) -> list[dict[str, Any]]:
        """Return the most recent distinct events that need attention, the newest first."""
        self.lines()
        return list(self._problems.values())[::-1]

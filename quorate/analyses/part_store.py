"""The finished parts of a study, in a file of JSON lines, so that the same command resumes an interrupted study."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from quorate.core.files import WriteError, to_json
from quorate.core.jsonl import append_line, read_lines
from quorate.core.locks import lock_file


class PartStore:
    """A JSON Lines cache of a study's finished parts, held by name in `lines`. Damaged lines are skipped.

    Args:
        path: path of the file, which is created when the first part is added.
        name: the key that names the part in each line.
        common: keys and values that each line begins with; lines with other values are ignored.
    """

    def __init__(self, path: Path, name: str, **common: str) -> None:
        """Load the JSON lines that match all `common` fields, keyed by the value of their field `name`."""
        self._path, self._name, self._common = path, name, common
        self.lines = {line[name]: line for line in read_lines(path, warn=False) if common.items() <= line.items()}

    def add(self, line: Mapping[str, Any]) -> None:
        """Store a finished part, replacing any with the same name; raise `WriteError` if it can't be written."""
        self.lines[line[self._name]] = whole = {**self._common, **line}
        try:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            with lock_file(self._path):  # another command may be adding to the same file
                append_line(self._path, to_json(whole), drop_torn=True)
        except OSError as error:
            raise WriteError(self._path, error) from error

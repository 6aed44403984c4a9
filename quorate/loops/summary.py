"""Writes a finished loop's plan and figures as JSON."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from quorate.core.errors import QuorateError

VARIABLE = "QUORATE_SUMMARY"
"""The environment variable that names the file if the script does not."""


def find_summary_path(given: object) -> Path | None:
    """Return the file that the argument `summary` or the environment names, or raise before anything trains."""
    if given is None:
        given = os.environ.get(VARIABLE) or None
    if given is None:
        return None
    if not isinstance(given, str | os.PathLike) or Path(given).is_dir():
        raise QuorateError(f"`summary` must be the path of a file, got {given!r}", 'summary="run.json"')
    return Path(given).absolute()


def write_summary(path: Path, plan: Mapping[str, Any] | None, workers: int, figures: Mapping[str, Any]) -> None:
    """Write the file; a plan that has objects, which JSON can't hold, becomes null."""
    try:
        json.dumps(plan)
    except TypeError:
        plan = None
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps({"plan": plan, "workers": workers, **figures}, indent=2) + "\n", encoding="utf-8")

"""The conditions of `rows` that each table has been asked about. Comparing them needs no value of the data."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from quorate.core.errors import RecipeError
from quorate.core.files import parse_toml
from quorate.sites.site.site import Site
from quorate.tasks._formula.parsing import parse_formula
from quorate.tasks.data_gate.rules import resolve_path
from quorate.tasks.tabular.conditions import parse_conditions

FUNCTIONS = " with functions "


class Filter(BaseModel):
    """A choice of rows that a site has accepted, or refused because of its data.

    Args:
        name: The name of the study.
        rows: The result of `normalize_filter`, followed by that of `normalize_transformations`.
        tables: The real path and the SHA-256 of each file, either of which identifies it.
    """

    name: str
    rows: str
    tables: set[str]
    is_refused: bool = False


def normalize_filter(task: Mapping[str, Any]) -> str:
    """Return a task's `rows` as a text that does not depend on the order of conditions and values; "" without any."""
    rows = task.get("rows")
    if not rows or not isinstance(rows, Mapping):
        return ""
    try:
        conditions = parse_conditions(rows)
    except RecipeError:  # a user's task may have other conditions
        return json.dumps(rows, sort_keys=True, default=str)
    return json.dumps(sorted((each.column, each.test, sorted(set(map(repr, each.values)))) for each in conditions))


def normalize_transformations(task: Mapping[str, Any]) -> str:
    """Return a text of a task's functions of columns and its entry time; "" without any.

    Like a filter, they can divide people anywhere: `I(age > 90)` and `I(age > 91)` may differ by one person.
    """
    found = [f"entry {task['entry']}"] if task.get("entry") else []
    if task.get("formula"):
        formula = parse_formula(task["formula"])
        found += [repr((each.expression, each.spline)) for each in (formula.outcome, *formula.atoms) if not each.column]
    return f"{FUNCTIONS}{hashlib.sha256(repr(sorted(found)).encode()).hexdigest()}" if found else ""


def find_other_filters(rows: str, files: Mapping[str, str], known: Sequence[Filter]) -> list[Filter]:
    """Return the earlier filters of those files that have not been asked about with `rows`.

    Args:
        files: The SHA-256 of each file, by its real path.
    """
    repeated = set[str]().union(*(each.tables for each in known if each.rows == rows))
    changed = {name for file in files.items() if repeated.isdisjoint(file) for name in file}
    return [each for each in known if each.tables & changed]


def list_earlier_filters(site: Site, data: Path) -> Iterator[Filter]:
    """Yield the filters of the training runs for which a site has read its data before it had a memory."""
    for training in site.trainings():
        if training.overlap is not None or not (training.started or training.state in ("refused", "cancelled")):
            continue
        if not (training.files or training.details):
            continue
        try:
            rows = normalize_filter(parse_toml(site.recipe(training.id).read_text(encoding="utf-8"))["task"])
        except (OSError, ValueError, KeyError):
            rows = "unknown"
        named = [str(resolve_path(data / name)) for name in training.named.get("files", ())]
        yield Filter(name=training.name, rows=rows, tables={*training.files, *training.files.values(), *named})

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
from quorate.runs.recipe.plans import find_plan
from quorate.runs.recipe.recipe import Recipe
from quorate.sites.home.site import Site
from quorate.tasks.columns import normalize_name
from quorate.tasks.columns.conditions import parse_conditions
from quorate.tasks.data_gate.rules import resolve_path
from quorate.tasks.formula.parsing import parse_formula

FUNCTIONS = " with functions "
_ORDER = " in the order "
_GROUP = " grouped by "
_PLAN = " in the plan "
_PRODUCT = "product "
_UNKNOWN = frozenset(["any column"])


class Filter(BaseModel):
    """A choice of rows that a site has accepted, or refused because of its data.

    Args:
        name: The name of the study.
        rows: The result of `normalize_question`.
        tables: The real path and the SHA-256 of each file, either of which identifies it.
        terms: The result of `list_terms`.
    """

    name: str
    rows: str
    tables: set[str]
    is_refused: bool = False
    terms: frozenset[str] = _UNKNOWN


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


def normalize_question(recipe: Recipe, has_own_groups: bool) -> str:
    """Return a text of all in a recipe that can divide people anywhere. A table's next study needs the same one.

    Args:
        has_own_groups: Whether the recipe has a `group` that is not the site's `person`.
    """
    task = recipe.tables["task"]
    text = normalize_filter(task)
    plan = find_plan(recipe)
    if plan is not None:
        return f"{text}{_PLAN}{plan.id}"
    if recipe.task_properties.reads_table:
        text += normalize_transformations(task)
    if not recipe._fits_regression:
        return text
    if len(task.get("rows") or ()) > 1:  # the exclusions in two orders differ by those who fail both criteria
        text += _ORDER + json.dumps(list(task["rows"]))
    if has_own_groups:  # the sums for robust errors of two groupings differ by those who change their group
        text += _GROUP + normalize_name(task["group"])
    return text


def name_difference(first: str, second: str) -> str:
    """Return the settings in which two results of `normalize_question` may differ."""
    if _PLAN in first + second:
        return "`rows` or terms, which are outside the plan,"
    names = {_ORDER: "their order", _GROUP: "`group`", FUNCTIONS: "`entry` or the functions in its `formula`"}
    return ", ".join(["`rows`", *(name for mark, name in names.items() if mark in first + second)])


def list_terms(recipe: Recipe) -> frozenset[str]:
    """Return the columns and the products that a study's screening tests together."""
    task = recipe.tables["task"]
    if not (recipe.task_properties.reads_table and task.get("predictors")):
        return _UNKNOWN
    found = {f"column {normalize_name(name)}" for name in task["predictors"]}
    for term in parse_formula(task["formula"]).terms if task.get("formula") else ():
        if len(term) > 1:
            found.add(_PRODUCT + repr(sorted(atom.label for atom in term)))
    return frozenset(found)


def find_other_products(terms: frozenset[str], files: Mapping[str, str], known: Sequence[Filter]) -> list[Filter]:
    """Return the earlier studies of some files whose terms no screening has tested together with these.

    A site remembers the people of columns, but not of products, and `a:b` may differ from `a:c` or `d` by one person.
    """
    tables = {*files, *files.values()}
    earlier = [each for each in known if each.tables & tables]
    if any(terms == each.terms for each in earlier):
        return []
    # A third study with the terms of both does not count, since its screening may have failed.
    untested = [each for each in earlier if not (each.terms <= terms or terms <= each.terms)]
    return [each for each in untested if any(name.startswith(_PRODUCT) for name in terms ^ each.terms)]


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

"""A recipe from a stranger may not run code, read files outside the data folder, or choose an auditor."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import PurePosixPath, PureWindowsPath
from typing import Any

from quorate.core import registry
from quorate.core.errors import RecipeError, RunError
from quorate.core.files import parse_toml
from quorate.runs.recipe.builders import WEIGHTS

_HINT = "if you trust it, ask for the recipe and its files, and add --recipe FILE"
_TEXTS = (
    *("federation.purpose", "federation.hours", "task.features", "task.categories", "task.sheet", "task.separator"),
    *("task.target", "task.column", "task.columns", "task.path", "task.owner", "task.label", "task.key", "task.text"),
    *("task.prompt", "task.formula", "program.formula", "task.predictors", "task.time", "task.entry", "study"),
    *(f"plan.{key}" for key in ("name", "purpose", "outcomes", "terms", "subgroups", "categories", "sheet")),
    "task.subgroup",
)
"""Settings whose strings, nested ones included, are only compared or displayed: they name neither code nor files."""
_PATHS = ("task.file", "task.folder", "task.test_file", "task.test_folder", "plan.file")
"""Settings that name data files, and never code."""


def require_harmless(text: str) -> None:
    """Reject an untrusted recipe that names its own code, files or auditors, or sends rows; no code is imported.

    Args:
        text: the recipe as TOML.

    Raises:
        RunError: naming the setting.
    """
    try:
        whole = parse_toml(text)
    except (tomllib.TOMLDecodeError, RecursionError) as error:
        raise RunError(f"the recipe is not valid TOML: {error}") from error
    for place, value in find_code_references(whole):
        raise RunError(f"the recipe runs code of its own: {place} = {value[:100]!r}", _HINT)
    for place, value in files_outside(whole):
        raise RunError(f"the recipe names a file outside the data folder: {place} = {value[:100]!r}", _HINT)
    privacy = whole.get("privacy")
    if isinstance(privacy, Mapping) and privacy.get("auditors"):
        raise RunError("the recipe names `auditors` in [privacy], who could read this client's masked updates", _HINT)
    protocol = privacy.get("secure_aggregation") if isinstance(privacy, Mapping) else None
    if (protocol.get("name") if isinstance(protocol, Mapping) else protocol) == "encrypted_proofs":
        raise RunError("the recipe has encrypted proofs, which send this client's rows to the server, encrypted", _HINT)
    task = whole.get("task", {})
    if not isinstance(task, Mapping):
        raise RunError("the recipe's [task] is not a table")
    if WEIGHTS in task:
        raise RunError(
            f"the recipe begins with parameters from a file: {WEIGHTS} = {str(task[WEIGHTS])[:100]!r}", _HINT
        )
    if "name" in task:
        try:
            part = registry.find("task", task["name"])
        except RecipeError as error:
            raise RunError(f"the recipe's task is not known here: {error.problem}", error.hint) from error
        if "recipe_folder" in registry.settings(part):
            raise RunError(f"the recipe runs code of its own: its task is a {str(task['name'])!r}", _HINT)


def find_code_references(whole: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield (dotted key, value) for each `module:name` or `file.py:name` reference, and each executable to run."""
    for place, value in _walk_strings("", whole, (*_TEXTS, *_PATHS)):
        if ":" in value or (place.endswith(".python") and not re.fullmatch(r"python[0-9.]*", value)):
            yield place, value


def files_outside(whole: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield (dotted key, value) for each path in a recipe that leads outside the data folder."""
    return ((place, value) for place, value in _walk_strings("", whole, _TEXTS) if _leads_outside(value))


def _walk_strings(place: str, value: Any, skipped: tuple[str, ...]) -> Iterator[tuple[str, str]]:
    """Yield (dotted key, string) for all strings in a TOML value, except those at or below the `skipped` keys."""
    if place in skipped:
        return
    if isinstance(value, str):
        yield place, value
    elif isinstance(value, Mapping):
        for key, each in value.items():
            yield from _walk_strings(f"{place}.{key}" if place else str(key), each, skipped)
    elif isinstance(value, list):
        for each in value:
            yield from _walk_strings(place, each, skipped)


def _leads_outside(text: str) -> bool:
    """Return whether a path is absolute, starts with `~`, or contains `..` or a null character."""
    posix, windows = PurePosixPath(text), PureWindowsPath(text)
    return bool(posix.is_absolute() or windows.anchor or text.startswith("~") or ".." in windows.parts or "\0" in text)

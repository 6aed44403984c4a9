"""Finds the settings of a recipe that no part of its run reads; see `quorate.runs.recipe.run_parts`.

A value that equals its default counts as not set, because the recipe in a run's folder has all defaults.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, is_dataclass
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from quorate.core import registry
from quorate.core.errors import RecipeError
from quorate.runs.recipe.run_parts import Consequence, RunOutline, RunPart, describe_run
from quorate.runs.recipe.schema import DEFAULTS, OF_LISTS, component_arguments, fill_defaults

_NO_READER = RunPart(exists=False, why_not="no part of a run reads it", consequence=Consequence.REFUSED)


@dataclass(frozen=True)
class UnusedSetting:
    """A setting that has no effect on a run.

    Args:
        name: A table, such as "codec", or a key, such as "privacy.bits".
        instead: What to type, other than leaving out the setting.
    """

    name: str
    reason: str
    consequence: Consequence = Consequence.NOTED
    instead: str = ""

    def describe(self) -> str:
        """Return the note of a run that begins nevertheless."""
        return f"{_format_name(self.name)} has no effect: {self.reason}"

    def make_error(self, program: str) -> RecipeError:
        """Return the error that refuses the setting."""
        hint = f"leave out {_format_name(self.name)}"
        if self.instead:
            hint += f"; or {self.instead}"
        return RecipeError(f"program `{program}` has no use for {_format_name(self.name)}: {self.reason}", hint)


def find_default_tables(program: Any) -> dict[str, Any]:
    """Return the tables that a program gets if its recipe lacks them; its signature may name other components."""
    tables = dict(DEFAULTS)
    for argument, kind in component_arguments(program).items():
        default = registry.settings(program)[argument].default
        if kind in tables and kind not in OF_LISTS and is_dataclass(default):
            tables[kind] = {"name": registry.component_name(default)}
    return tables


def list_changed(tables: Mapping[str, Any], settings: Mapping[str, BaseModel], folder: Path) -> list[str]:
    """Return the names of the settings that differ from their defaults.

    Args:
        tables: A recipe's component tables, with their defaults.
        settings: Its other tables, by name.
    """
    usual = find_default_tables(registry.find("program", tables["program"]["name"], folder))
    changed = []
    for kind, table in tables.items():
        if kind == "task" or kind not in usual or table != fill_defaults(kind, usual[kind], folder):
            changed.append(kind)
    for kind in ("task", "program"):
        defaults = fill_defaults(kind, {"name": tables[kind]["name"]}, folder)
        changed += [f"{kind}.{key}" for key, value in tables[kind].items() if _differs(value, defaults.get(key))]
    for name, values in settings.items():
        defaults = dict(type(values)())
        changed += [f"{name}.{key}" for key, value in values if value != defaults.get(key)]
    return changed


def _differs(value: object, default: object) -> bool:
    """Return whether a value is not the default; objects that Python code passes, such as tensors, are not compared."""
    if isinstance(value, str | int | float) and isinstance(default, str | int | float):
        return value != default
    return value is not default


def find_unused(run: RunOutline, changed: list[str]) -> list[UnusedSetting]:
    """Return those of the changed settings that a run does not use."""
    missing_parts = dict(_find_missing_parts(describe_run(run), None))
    idle = dict(run.plan.idle_settings)
    unused = []
    for name in changed:
        table = name.partition(".")[0]
        missing = missing_parts.get(name, missing_parts.get(table, _NO_READER))
        if missing is not None:
            shown = _choose_table_or_key(name, missing_parts)
            unused.append(UnusedSetting(shown, missing.why_not, missing.consequence, missing.instead))
        elif name in idle:
            unused.append(UnusedSetting(name, idle[name]))
    return list(dict.fromkeys(unused))


def _find_missing_parts(part: RunPart, missing: RunPart | None) -> Iterator[tuple[str, RunPart | None]]:
    """Yield each setting that is read in a part, with the outermost part that the run lacks for it, or None."""
    if missing is None and not part.exists:
        missing = part
    for name in part.reads:
        yield name, missing
    for inner in part.parts:
        yield from _find_missing_parts(inner, missing)


def _choose_table_or_key(name: str, missing_parts: Mapping[str, RunPart | None]) -> str:
    """Return the table of an unused key if all its keys are unused for the same reason, and otherwise the key."""
    table = name.partition(".")[0]
    missing = missing_parts.get(name, missing_parts.get(table, _NO_READER))
    if all(part is missing for key, part in missing_parts.items() if key.partition(".")[0] == table):
        return table
    return name


def _format_name(name: str) -> str:
    """Return a setting's name as a recipe spells it."""
    table, _, key = name.partition(".")
    if key:
        return f"`{key}` in [{table}]"
    if table in OF_LISTS:
        return f"[[{table}]]"
    return f"[{table}]"

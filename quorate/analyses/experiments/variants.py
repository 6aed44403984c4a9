"""Variants of a recipe: copies in which some settings are overridden."""

from __future__ import annotations

import inspect
import tomllib
from collections.abc import Collection, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

from quorate.core import registry
from quorate.core.errors import RecipeError
from quorate.runs.recipe.given import Source, component_to_table
from quorate.runs.recipe.recipe import Recipe, resolve
from quorate.runs.recipe.schema import DEFAULTS, OF_LISTS, OF_PROGRAM, PARTS, component_arguments
from quorate.training.optimizer import optimizer_class

Grid = Mapping[str, Sequence[Any]]
"""Values of settings, by their keys in a recipe: `optimizer.lr`, `program.name`."""
_RIVALS = {"program.steps": "epochs", "program.epochs": "steps"}
"""Mutually exclusive settings: setting the key removes the named alternative from the same table."""


@dataclass(frozen=True)
class Variant:
    """A recipe with some settings overridden, which forms one row of an experiment.

    Args:
        settings: the values that distinguish this variant, by recipe key.
        left_out: settings of the original recipe that were dropped because the variant does not use them.
    """

    name: str
    source: Source
    settings: Mapping[str, Any] = field(default_factory=dict)
    left_out: tuple[str, ...] = ()

    @property
    def recipe(self) -> Recipe:
        """The recipe with its defaults."""
        return resolve(*self.source)

    def with_values(self, values: Mapping[str, Any]) -> Variant:
        """Return a copy with these settings overridden; component names are applied before their settings.

        Raises:
            RecipeError: if the recipe can't run with them.
        """
        changed = self
        for key, value in sorted(values.items(), key=lambda each: not _selects_component(*each)):
            changed = _with_value(changed, key, value)
        changed = _without_unused(changed) if {"program", "program.name"} & values.keys() else changed
        _ = changed.recipe
        return changed


def parse(words: Sequence[str]) -> dict[str, list[Any]]:
    """Parse arguments such as `optimizer.lr=0.01,0.1` into a grid; values are TOML, or unquoted strings.

    Raises:
        RecipeError: if an argument is malformed, or a setting is given twice.
    """
    grid = dict[str, list[Any]]()
    for word in words:
        key, equals, texts = word.partition("=")
        values = [_parse_value(text) for text in _split_at_commas(texts)]
        if not equals or not key or "" in values:
            raise RecipeError(f"`{word}` is not of the form KEY=VALUE,VALUE", "optimizer.lr=0.01,0.1")
        if key in grid:
            raise RecipeError(f"`{key}` is given twice", f"{key}={','.join(map(str, [*grid[key], *values]))}")
        grid[key] = values
    return grid


def _split_at_commas(text: str) -> list[str]:
    """Split at the commas that are outside of brackets and quotation marks."""
    parts, depth, quote = [""], 0, ""
    for character in text:
        if character == "," and not depth and not quote:
            parts.append("")
            continue
        parts[-1] += character
        if quote or character in "\"'":
            quote = "" if character == quote else quote or character
        else:
            depth += (character in "[{") - (character in "]}")
    return [part.strip() for part in parts]


def _parse_value(text: str) -> Any:
    """Parse text as a TOML value; return the text itself if it is not one."""
    try:
        value = tomllib.loads(f"value = {text}")["value"]
        return value if isinstance(value, bool | int | float | str | list | dict) else text
    except tomllib.TOMLDecodeError:
        return text


def variants(of: Variant, grid: Grid) -> list[Variant]:
    """Return one variant of the base variant `of` for each combination of values in the grid.

    Raises:
        RecipeError: if a combination can't run.
    """
    made = list[Variant]()
    for values in product(*grid.values()):
        settings = dict(zip(grid, values, strict=True))
        varied = {key: value for key, value in settings.items() if len(grid[key]) > 1}
        name = ", ".join(_format_setting_label(key, value, varied) for key, value in varied.items())
        made.append(replace(of.with_values(settings), name=name or of.name, settings=settings))
    names = make_names_unique([each.name for each in made])
    return [replace(each, name=name) for each, name in zip(made, names, strict=True)]


def make_names_unique(names: Sequence[str]) -> list[str]:
    """Return the names, with the 1-based position appended to each duplicate."""
    return [name if names.count(name) == 1 else f"{name} ({place})" for place, name in enumerate(names, start=1)]


def _format_setting_label(key: str, value: Any, among: Collection[str]) -> str:
    """Format a setting for a variant's name: a component as its bare name, anything else as `key=value`.

    The key is shortened to its last segment if that is unambiguous among the keys `among`.
    """
    if (key in PARTS or key.endswith(".name")) and not isinstance(value, Mapping | list):
        return format_value(value)
    last = key.rpartition(".")[2]
    is_clear = sum(each.rpartition(".")[2] == last for each in among) == 1
    return f"{last if is_clear else key}={format_value(value)}"


def format_value(value: Any) -> str:
    """Format a setting's value for display; functions and classes are shown by name."""
    if isinstance(value, partial):
        keywords = ", ".join(f"{key}={format_value(each)}" for key, each in value.keywords.items())
        return f"{format_value(value.func)}({keywords})"
    return f"{value:g}" if isinstance(value, float) else str(getattr(value, "__name__", value))


def _selects_component(key: str, value: Any) -> bool:
    """Return whether a setting selects a component by name, as `program.name` does."""
    table, _, last = key.partition(".")
    return table in PARTS and table not in OF_LISTS and (last == "name" or (not last and isinstance(value, str)))


def _with_value(variant: Variant, key: str, value: Any) -> Variant:
    """Return a copy of the variant in which the setting at the dotted `key` has the given value."""
    source = variant.source
    tables = deepcopy(dict(source.tables))
    if key == "seed":
        raise RecipeError("`seed` can't be swept like other settings", "--seeds 5")
    if _selects_component(key, value):
        kind = key.partition(".")[0]
        table, left_out = _switch_component(kind, tables.get(kind, DEFAULTS.get(kind, {})), value, source.folder)
        source = source._replace(tables={**tables, kind: table})
        return replace(variant, source=source, left_out=(*variant.left_out, *left_out))
    if key in PARTS:
        return replace(variant, source=source._replace(tables={**tables, key: component_to_table(key, value)}))
    *path, last = key.split(".")
    place: Any = tables
    for depth, part in enumerate(path):
        if isinstance(place, list):
            place = _table_at_index(place, part, key)
        else:
            place = place.setdefault(part, deepcopy(DEFAULTS.get(part, {})) if not depth else {})
    if isinstance(place, list):
        place = _table_at_index(place, last if last.isdigit() else "0", key)
    if not isinstance(place, dict):
        raise RecipeError(f"`{key}` is not a setting: `{'.'.join(path)}` is {place!r}", "optimizer.lr=0.01,0.1")
    place[last] = value
    place.pop(_RIVALS.get(key, ""), None)
    return replace(variant, source=source._replace(tables=tables))


def _table_at_index(tables: list[Any], part: str, key: str) -> Any:
    """Return the table at the 0-based index `part` of an array of tables; raise `RecipeError` if there is none."""
    if not part.isdigit() or int(part) >= len(tables):
        name = key.partition(".")[0]
        raise RecipeError(f"`{key}`: the recipe has {len(tables)} [[{name}]], numbered from 0", f"{name}.0.name=...")
    return tables[int(part)]


def _switch_component(kind: str, table: Any, name: Any, folder: Path) -> tuple[dict[str, Any], list[str]]:
    """Return the table switched to the component `name`, and the keys dropped because that component lacks them."""
    part = optimizer_class(str(name)) if kind == "optimizer" else None
    part = registry.find(kind, name, folder) if part is None else part
    own = registry.settings(part) if kind != "optimizer" else inspect.signature(part).parameters
    known = {*own, *registry.common_keys(kind, part), "name"}
    old = table if isinstance(table, Mapping) else {}
    return (
        {key: value for key, value in old.items() if key in known} | {"name": name},
        [f"{kind}.{key}" for key in old if key not in known],
    )


def _without_unused(variant: Variant) -> Variant:
    """Return the variant without the recipe tables that its program does not use."""
    source = variant.source
    program = registry.find("program", source.tables.get("program", {}).get("name"), source.folder)
    unused = [
        kind for kind in OF_PROGRAM if kind in source.tables and kind not in component_arguments(program).values()
    ]
    tables = {key: table for key, table in source.tables.items() if key not in unused}
    left_out = (*variant.left_out, *(f"[{kind}]" for kind in unused))
    return replace(variant, source=source._replace(tables=tables), left_out=left_out)

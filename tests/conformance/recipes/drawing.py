"""Builds tiny recipes from the registry and the schema, so that a new component or choice is drawn without an edit."""

from __future__ import annotations

import importlib
import random
from copy import deepcopy
from functools import cache, partial
from pathlib import Path
from typing import Any, Literal, get_args, get_origin, get_type_hints

from quorate.core import registry
from quorate.core.errors import RecipeError
from quorate.core.program_traits import get_traits
from quorate.runs.recipe.recipe import SETTINGS, Recipe, resolve
from quorate.runs.recipe.schema import DEFAULTS, OF_LISTS, OF_PROGRAM, PARTS, component_arguments
from quorate.training.optimizer import known_optimizers

Tables = dict[str, Any]

PROGRAMS = [
    name
    for name in registry.names("program")
    if not get_traits(registry.find("program", name)).fits_regression
    and not get_traits(registry.find("program", name)).evaluates_model
]
TASKS = "tests.conformance.recipes.tasks"
_SMALL_PROGRAM = {
    "steps": 4,
    "rounds": 3,
    "batch": 8,
    "micro_batch": 4,
    "micro_batches": 2,
    "tau": 2,
    "concurrency": 4,
    "buffer": 3,
    "secret_layers": False,
}
_SMALL_TABLES = {"period": {"name": "every", "tau": 2}, "sites": {"ranks": [[0, 1], [2, 3]]}, "mesh": {"data": 2}}
_SMALL_COMPONENT = {"f": 1, "radius": 0.01, "ratio": 0.25, "block": 4, "steps": 3, "at": [1], "tau": 3, "size": 2}
_NUMERIC = {
    "training.accumulate": [2],
    "optimizer.clip_norm": [0.01],
    "unfreeze": [{"0": 2}],
    "distance_correlation": [{"0": 0.3}],
    "privacy": [{"secure_aggregation": True}, {"clip_norm": 0.01}, {"example_clip_norm": 0.1}],
}
"""Values of settings whose type does not list its values."""


def build_recipe(tables: Tables, settings: Tables | None = None) -> Recipe:
    """Return the recipe of some tables with further settings, which are named "table" or "table.key"."""
    tables = deepcopy(tables)
    for name, value in sorted(deepcopy(settings or {}).items()):
        table, _, key = name.partition(".")
        if key:
            tables.setdefault(table, {})[key] = value
        else:
            tables[table] = value
    return resolve(tables, "drawn", Path.cwd())


def make_plain_tables(name: str, normalises: bool = False) -> Tables:
    """Return a short recipe of a program, with a task and a number of workers that it accepts."""
    program = registry.find("program", name)
    settings = {key: value for key, value in _SMALL_PROGRAM.items() if key in registry.settings(program)}
    tables: Tables = {
        "program": {"name": name, **settings},
        "optimizer": {"name": "sgd", "lr": 0.1},
        "record": {"metrics": 1, "evaluate": 2, "checkpoint": 2},
        "diagnosis": {"trials": 0},
    }
    tables |= {kind: _SMALL_TABLES[kind] for kind in component_arguments(program).values() if kind in _SMALL_TABLES}
    for workers in range(4, 13):
        for task in ({"name": f"{TASKS}:dense", "normalises": normalises}, {"name": f"{TASKS}:embeddings"}):
            tables |= {"workers": workers, "task": task}
            try:
                plan = build_recipe(tables).plan(workers)
            except RecipeError:
                continue
            if plan.by_columns:
                tables["task"] = {"name": f"{TASKS}:columns"}
            return tables
    raise AssertionError(f"`{name}` accepts none of the tiny recipes")


def list_variants(name: str) -> list[Tables]:
    """Return the settings that change one of a program's flags or choices."""
    program = registry.find("program", name)
    hints = get_type_hints(program)
    variants = []
    for key, parameter in registry.settings(program).items():
        if key not in _SMALL_PROGRAM:
            variants += [{f"program.{key}": value} for value in _list_choices(hints[key], parameter.default)]
    return variants


def draw_recipe(seed: int) -> tuple[Tables, Tables]:
    """Return a plain recipe, and one to three further settings. The programs take turns."""
    rand = random.Random(seed)
    name = PROGRAMS[seed % len(PROGRAMS)]
    tables = make_plain_tables(name, normalises=rand.random() < 0.3) | {"seed": seed}
    if rand.random() < 0.5:
        tables["optimizer"] = {"name": rand.choice(sorted(known_optimizers())), "lr": 0.02}
    values = list_values()
    arguments = component_arguments(registry.find("program", name)).values()
    names = [each for each in values if each not in OF_PROGRAM]
    names += 3 * [each for each in values if each in ("codec", "aggregator", *arguments)]
    settings = rand.choice([{}, *list_variants(name)])
    for _ in range(rand.randint(1, 3)):
        setting = rand.choice(names)
        drawn = settings | {setting: rand.choice(values[setting])}
        try:
            build_recipe(tables, drawn)
        except RecipeError:  # `check` and `run` read recipes by the same function
            continue
        settings = drawn
    return tables, settings


@cache
def list_values() -> dict[str, list[Any]]:
    """Return the values, other than the default, that can be drawn for each setting."""
    values: dict[str, list[Any]] = dict(_NUMERIC)
    for kind in PARTS:
        if kind in registry.KINDS and kind not in ("task", "program", "optimizer"):
            tables = [_make_table(kind, name) for name in registry.in_recipes(kind)]
            values[kind] = [table for table in tables if table != DEFAULTS.get(kind)]
    for table, model in SETTINGS.items():
        for key, field in model.model_fields.items():
            choices = _list_choices(field.annotation, field.default)
            if choices and table not in ("processes", "federation", "cluster"):
                values[f"{table}.{key}"] = choices
    del values["training.compile"]  # each compilation takes many seconds
    values["training.precision"].remove("tf32")  # on the CPU, it is float32
    return values


def _list_choices(hint: Any, default: Any) -> list[Any]:
    """Return the other values of a flag or a `Literal`."""
    if hint is bool:
        return [not default]
    if get_origin(hint) is Literal:
        return [value for value in get_args(hint) if value != default]
    return []


def _make_table(kind: str, name: str) -> Any:
    """Return a component's table, with small settings, and those without a default from its first example."""
    parameters = registry.settings(registry.find(kind, name))
    table = {"name": name}
    module = importlib.import_module(f"{registry.package(kind)}.{name}")
    for example in getattr(module, "EXAMPLES", ())[:1]:
        given = example.keywords if isinstance(example, partial) else getattr(example, "__dict__", {})
        for key, parameter in parameters.items():
            if parameter.default is parameter.empty and isinstance(given.get(key), int | float | str):
                table[key] = given[key]
    table |= {key: value for key, value in _SMALL_COMPONENT.items() if key in parameters}
    if kind not in OF_LISTS:
        return table
    if "codec" in parameters:
        return [table, {"name": "top_k", "ratio": 0.25}]
    return [table]

"""Converts a recipe to its tables without defaults, from which recipes for other strategies are derived."""

from __future__ import annotations

import json
import tomllib
from collections.abc import Callable, Mapping
from typing import Any

from quorate.core import registry
from quorate.core.cluster import Cluster
from quorate.core.files import _format_recipe
from quorate.core.quantities import bytes_per_second, seconds
from quorate.core.terminal import escape_controls
from quorate.exchange.codec_candidates import DENSE, build_candidate
from quorate.exchange.codecs.error_feedback import ErrorFeedback
from quorate.runs.recipe.recipe import Recipe, resolve
from quorate.runs.recipe.schema import DEFAULTS, OF_PROGRAM, fill_defaults

Tables = dict[str, Any]

_KEPT = ("optimizer", "learning_rate")
"""Program tables that are kept when the program is replaced, because other programs use them too."""
_UNITS: tuple[tuple[tuple[str, ...], Callable[[Any], Any], dict[str, float]], ...] = (
    (("seconds_per_sample", "latency"), seconds, {"us": 1e-6, "ms": 1e-3, "s": 1.0}),
    (("uplink", "downlink"), bytes_per_second, {"Gbit/s": 125e6, "Mbit/s": 125e3}),
)
"""For the quantities of [cluster]: their keys, their parser, and the units in which they are written."""
_REPLACED = (*(kind for kind in OF_PROGRAM if kind not in _KEPT), "program", "codec", "collective", "sparse_collective")


def minimal_tables(recipe: Recipe) -> Tables:
    """Return tables that reproduce the recipe, leaving out those that hold only defaults."""
    whole: Tables = tomllib.loads(recipe.to_toml())
    short = {}
    for key, table in whole.items():
        if key in recipe.tables:
            default = DEFAULTS.get(key)
            if default and "name" in default and table == fill_defaults(key, default, recipe.folder) and key != "task":
                continue
            short[key] = table
        elif not isinstance(table, Mapping):
            short[key] = table
        else:
            if key == "cluster":
                short |= {key: described} if (described := cluster_table(recipe.cluster)) else {}
                continue
            settings = getattr(recipe, {"adversary": "hostile", "training": "gradients"}.get(key, key))
            changed = settings.model_dump(mode="json", exclude_none=True, exclude_defaults=True)
            short |= {key: changed} if changed else {}
    return short if resolve(short, recipe.name, recipe.folder).to_toml() == recipe.to_toml() else whole


def cluster_table(cluster: Cluster) -> Tables:
    """Return [cluster] without defaults; times and rates have units where that gives the same number."""
    table = cluster.model_dump(mode="json", exclude_none=True, exclude_defaults=True)
    return _with_units(table) | ({"node": [_with_units(each) for each in table["node"]]} if "node" in table else {})


def _with_units(table: Tables) -> Tables:
    """Return a cluster table with times and rates written as texts with units, where that is exact."""
    written = dict(table)
    for keys, read, units in _UNITS:
        for key in keys:
            value = table.get(key)
            if isinstance(value, float) and value:
                texts = [f"{value / worth:.6g} {unit}" for unit, worth in units.items() if 1 <= value / worth < 1000]
                written[key] = next((text for text in texts if read(text) == value), value)
    return written


def with_program(tables: Tables, program: Mapping[str, Any], **more: Any) -> Tables:
    """Return the tables with the program replaced, keeping the task, optimizer, data and machines.

    Args:
        program: the new [program] table.
        more: further tables that the new program needs.
    """
    kept = {key: table for key, table in tables.items() if key not in _REPLACED}
    return {**kept, "program": dict(program), **{key: table for key, table in more.items() if table}}


def format_recipe(tables: Tables, comment: str) -> str:
    """Format tables as the TOML text of a recipe, with a leading comment."""
    lines = "".join(f"# {escape_controls(line)}\n" for line in comment.splitlines())
    return f"{lines}\n{_format_recipe(tables)}"


def codec_tables(candidate: str) -> list[Tables]:
    """Return the [[codec]] tables of a candidate of `quorate.exchange.codec_candidates`."""
    if candidate == DENSE:
        return []
    feedback = [{"name": "error_feedback"}] if isinstance(build_candidate(candidate), ErrorFeedback) else []
    name, *numbers = candidate.split()
    settings = zip(registry.settings(registry.find("codec", name)), map(json.loads, numbers), strict=False)
    return [*feedback, {"name": name, **dict(settings)}]

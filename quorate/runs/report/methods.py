"""Groups runs into methods, and names each method by the settings in which it differs from the others.

Runs are of one method if they differ in nothing but their seeds.
"""

from __future__ import annotations

import re
import tomllib
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

_Settings = dict[str, str]
"""Values as text, by keys such as `optimizer.lr`."""
_FACTS = ("workers", "engine")  # of run.json; options of a command can change them
_INCIDENTAL = ("record.", "simulator.", "processes.", "diagnosis.", "engine")  # named only if nothing else differs
_KEYS = 3  # settings in a name, unless more are needed to tell the methods apart


class RunIdentity(NamedTuple):
    """The properties that distinguish a run from other runs.

    Args:
        name: the name of the run's folder.
        recipe: the run's resolved recipe, as TOML.
        facts: the entries of its `run.json`.
        digest: the SHA-256 of its final parameters, or None.
    """

    name: str
    recipe: str
    facts: Mapping[str, Any]
    digest: str | None


def name_runs(records: Sequence[RunIdentity]) -> list[str]:
    """Return the name of each run's method, such as "lr=0.1"; the recipe's name is part of it if there are several.

    If a seed has different results with the same settings, code or data have changed in between. Such runs are
    separate methods, which are numbered by the time of their start.
    """
    recipes = [str(record.facts.get("recipe")) for record in records]
    settings = [_read_settings(record) for record in records]
    found = [""] * len(records)
    for recipe in dict.fromkeys(recipes):
        places = [place for place, its in enumerate(recipes) if its == recipe]
        keys = _choose_keys([settings[place] for place in places])
        for place in places:
            words = [_format_setting(key, settings[place][key], keys) for key in keys if key in settings[place]]
            found[place] = ", ".join([recipe, *words] if len(set(recipes)) > 1 or not words else words)
    return _number_repetitions(records, found)


def mask_objects(recipe: str) -> str:
    """Return a recipe's text without the numbers of in-memory objects, which differ in every run."""
    return re.sub(r"quorate\.runs\.recipe\.given:(\w+)_\d+", r"own \1", recipe)


def _read_settings(record: RunIdentity) -> _Settings:
    """Return a run's settings without its seeds."""
    try:
        found = dict(_flatten(tomllib.loads(mask_objects(record.recipe))))
    except (tomllib.TOMLDecodeError, RecursionError):  # a run folder is not trusted
        found = {"recipe": f"that of {record.name}"}
    found |= {key: str(record.facts[key]) for key in _FACTS if key in record.facts}
    return {key: value for key, value in found.items() if key != "seed"}


def _flatten(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, str]]:
    """Yield the settings of nested tables as pairs of a dotted key and a formatted value."""
    for key, value in table.items():
        if isinstance(value, list) and value and all(isinstance(each, dict) for each in value):
            yield from _flatten({str(place): each for place, each in enumerate(value)}, f"{prefix}{key}.")
        elif isinstance(value, dict):
            yield from _flatten(value, f"{prefix}{key}.")
        else:
            yield prefix + key, f"{value:.12g}" if isinstance(value, float) else str(value)


def _choose_keys(settings: Sequence[_Settings]) -> list[str]:
    """Return the keys that distinguish all runs' settings, plus further differing keys while the name stays short."""

    def count_groups(keys: Sequence[str]) -> int:
        """Return the number of distinct value combinations that the runs have for these keys."""
        return len({tuple(each.get(key) for key in keys) for each in settings})

    differing = [key for key in dict.fromkeys(key for each in settings for key in each) if count_groups([key]) > 1]
    differing.sort(key=lambda key: (key.startswith(_INCIDENTAL), not key.endswith(".name")))
    needed = list[str]()
    for key in differing:
        if count_groups([*needed, key]) > count_groups(needed):
            needed.append(key)
    common = [key for key in differing if all(key in each for each in settings) and not key.startswith(_INCIDENTAL)]
    chosen = list(dict.fromkeys([*needed, *common]))[: max(_KEYS, len(needed))]
    return [key for key in differing if key in chosen]


def _format_setting(key: str, value: str, among: Sequence[str]) -> str:
    """Format a setting for a method's name: a component by its name, others as `key=value`.

    The key is shortened if its short form is unique.
    """
    last = key.rpartition(".")[2]
    if last == "name":
        return value
    is_clear = last != "seed" and sum(each.rpartition(".")[2] == last for each in among) == 1
    return f"{last if is_clear else key}={value}"


def _number_repetitions(records: Sequence[RunIdentity], names: Sequence[str]) -> list[str]:
    """Return the names, with a number where a seed of the method was run again with another result."""
    series, numbers = defaultdict[str, list[dict[str, str | None]]](lambda: [{}]), [0] * len(records)
    for place in sorted(range(len(records)), key=lambda place: str(records[place].facts.get("started"))):
        own, seed = series[names[place]], str(records[place].facts.get("seed"))
        digest = records[place].digest
        if own[-1].setdefault(seed, digest) != digest:
            own.append({seed: digest})
        numbers[place] = len(own)
    return [
        f"{name} ({number})" if len(series[name]) > 1 else name for name, number in zip(names, numbers, strict=True)
    ]

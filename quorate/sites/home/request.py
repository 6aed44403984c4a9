"""What a recipe asks of a site, as its log, its live page and the officer's report show it.

No value is shortened. The server's texts are quoted, and their invisible characters escaped.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import Any

from quorate.core.files import parse_toml, quote_path
from quorate.sites.home.promise import PROMISE, read_promise
from quorate.sites.home.site import Site, Training

MODEL = "Model from the server"
"""The title under which a request shows the digest of its `weights`."""
_TITLES = {
    "federation": {"purpose": "Purpose"},
    "task": {
        "name": "Task",
        "file": "File",
        "rows": "Only rows with",
        "target": "Target",
        "event": "Class that is the event",
        "time": "Time until the event",
        "entry": "Entry time",
        "formula": "Formula",
        "subgroup": "Subgroup",
        "predictors": "Predictors",
        "categories": "Listed categories",
        "group": "Rows are grouped by",
        "test": "Share of test rows",
        "threshold": "Decision threshold",
    },
    "program": {"name": "Program"},
    "study": {
        "folds": "Folds",
        "times": "Grid of survival curves",
        "curves_by": "Survival curves by",
        "describe_by": "Cohort by",
        "min_cell": "Recipe's min_cell",
    },
}
"""The titles of the settings that decide which people and values an answer is about, by table and key."""


def describe_settings(whole: Mapping[str, Any]) -> tuple[dict[str, str], dict[str, str]]:
    """Return the main settings of a recipe and all others, as texts by title. The recipe need not be valid."""
    main = dict[str, str]()
    tables = {name: dict(each) for name, each in whole.items() if isinstance(each, Mapping)}
    for name, titles in _TITLES.items():
        for key, title in titles.items():
            value = tables.get(name, {}).pop(key, None)
            if value not in (None, "", [], ()):
                main[title] = _format_value(value)
    if isinstance(tables.get("task", {}).get("features"), list | tuple):
        main |= describe_features(tables["task"].pop("features"), "Encoding")
    others = {f"Also in [{_format_key(name)}]": _format_table(each) for name, each in tables.items()}
    others["Other settings"] = _format_table({key: each for key, each in whole.items() if key not in tables})
    return main, {title: text for title, text in others.items() if text}


def describe_features(features: Any, title: str) -> dict[str, str]:
    """Return a text for each of a table's `features`, of which the last one is predicted."""
    found = {f"{title} of input {place}": _format_value(each) for place, each in enumerate(features[:-1], 1)}
    if features:
        found[f"{title} of the target"] = _format_value(features[-1])
    return found


def read_request(site: Site, training: Training) -> dict[str, str]:
    """Return a training's recorded request, or else the settings of its stored recipe."""
    if training.request:
        return training.request
    try:
        whole = parse_toml(site.recipe(training.id).read_text(encoding="utf-8"))
    except (OSError, ValueError):
        return {"Recipe": "this site's copy is missing or damaged"}
    main, others = describe_settings(whole)
    promise = read_promise(site)
    if training.is_waiting and promise:  # a recipe with custom code has no recorded request before its approval
        main = {PROMISE: promise} | main
    return main | others


def format_approval(site: Site, training: Training) -> str:
    """Return the command that approves this training and no other."""
    name = training.name
    is_plain = re.fullmatch(r"\w[\w.-]*", name, re.ASCII) and not re.fullmatch("[0-9a-f]{16}", name)
    if not is_plain or sum(each.name == name for each in site.trainings()) > 1:
        name = training.id
    return f"quorate federation approve {quote_path(site.home)} {name}"


def _format_table(table: Mapping[str, Any]) -> str:
    return ", ".join(f"{_format_key(key)} = {_format_value(each)}" for key, each in table.items() if each is not None)


def _format_key(key: str) -> str:
    if re.fullmatch(r"\w+", key, re.ASCII):
        return key
    return _format_value(key)


def _format_value(value: Any) -> str:
    """Return a value on one line, in the style of TOML, with all its digits."""
    if isinstance(value, Mapping):
        return f"{{{_format_table(value)}}}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(_format_value, value))}]"
    text = json.dumps(value, ensure_ascii=False, default=str)
    return "".join(each if each.isprintable() else ascii(each)[1:-1] for each in text)

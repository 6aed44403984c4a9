"""Values that the shell offers on Tab. Nothing here may import torch, which takes seconds."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import typer

from quorate.core import bundled
from quorate.core.errors import QuorateError
from quorate.core.files import parse_toml, read_text
from quorate.runs.trackers import LIBRARIES


def complete_recipe(incomplete: str) -> list[str]:
    """Return the ready recipes and the files that begin with a word."""
    return _add_files(bundled.recipes(), incomplete)


def complete_cluster(incomplete: str) -> list[str]:
    """Return the ready clusters and the files that begin with a word."""
    return _add_files((path.stem for path in bundled.folder("clusters").glob("*.toml")), incomplete)


def complete_tracker() -> list[tuple[str, str]]:
    """Return the built-in trackers, each with its description."""
    return list(LIBRARIES.items())


def complete_setting(context: typer.Context) -> list[str]:
    """Return `KEY=` for each setting that the recipes on the command line contain."""
    keys = set[str]()
    for path in filter(None, [context.params.get("recipe"), *(context.params.get("recipes") or context.args)]):
        try:
            keys.update(_list_keys(parse_toml(read_text(bundled.file_or_ready("recipe", Path(path).expanduser())))))
        except (QuorateError, OSError, ValueError):  # the command reports it, if it is typed like this
            continue
    return sorted(f"{key}=" for key in keys - {"seed"})


def _list_keys(tables: Mapping[str, Any]) -> Iterator[str]:
    """Yield the dotted key of every setting in nested recipe tables."""
    for name, value in tables.items():
        if isinstance(value, list) and value and all(isinstance(each, Mapping) for each in value):
            value = {str(number): table for number, table in enumerate(value)}
        yield from (f"{name}.{key}" for key in _list_keys(value)) if isinstance(value, Mapping) else [name]


def _add_files(ready: Iterable[str], incomplete: str) -> list[str]:
    """Return matching names with matching TOML files and folders; without such a name, the shell completes files."""
    names = sorted(name for name in ready if name.startswith(incomplete))
    folder, start = os.path.split(incomplete)
    if not names:
        return []
    try:
        paths = [path for path in Path(folder).iterdir() if path.name.startswith(start) and path.name[0] != "."]
        return names + sorted(
            f"{path}{'/' * path.is_dir()}" for path in paths if path.is_dir() or path.suffix == ".toml"
        )
    except OSError:
        return names

"""Writes a recipe's tables as TOML, with the criteria of `rows` in their order."""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from typing import Any

import tomli_w


def format_tables(tables: Mapping[str, Any]) -> str:
    """Return the TOML text of a recipe.

    tomli_w moves a table's plain values before its subtables. The counts of excluded rows depend on the order of
    `rows`, so that table is written inline if it would be reordered. Other recipes keep their text, and so their hash.
    """
    task = tables.get("task")
    rows = task.get("rows") if isinstance(task, Mapping) else None
    is_subtable = [isinstance(each, Mapping) for each in rows.values()] if isinstance(rows, Mapping) else []
    if is_subtable == sorted(is_subtable):
        return tomli_w.dumps(tables)
    placeholder = secrets.token_hex(16)
    text = tomli_w.dumps({**tables, "task": {**tables["task"], "rows": placeholder}})
    return text.replace(f'"{placeholder}"', _format_inline(rows))


def _format_inline(value: object) -> str:
    if isinstance(value, Mapping):
        items = (f"{_format_inline(key)} = {_format_inline(each)}" for key, each in value.items())
        return f"{{{', '.join(items)}}}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(_format_inline, value))}]"
    return tomli_w.dumps({"value": value}).removeprefix("value = ").removesuffix("\n")

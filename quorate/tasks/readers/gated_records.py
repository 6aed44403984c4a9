"""Reads JSON, Parquet and Arrow records without their forbidden fields; each key counts as a column."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import torch

from quorate.core.errors import DataError
from quorate.tasks.data_gate.gate import DataGate, refuse_column
from quorate.tasks.data_gate.rules import DataRefused, fold_names
from quorate.tasks.readers import DAMAGED

_CHAT, _MESSAGE_FIELDS = "messages", ("role", "content")


def read_guarded_records(
    gate: DataGate, path: Path, read: Callable[[Path], Iterable[tuple[str, Any]]], is_table: bool = False
) -> Iterator[tuple[str, dict[str, Any], int | None]]:
    """Yield (location in the file, allowed fields, origin) for each record of a file, enforcing the gate's rules.

    Args:
        read: A function that yields the location and the value of each record of a file.
        is_table: Whether the caller gives the fields the names to which the site maps them.

    Raises:
        DataRefused: If the file is forbidden.
        DataError: If a record is no object.
    """
    with gate.reading(path, by_columns=True):
        records = list(read(path))
    rules = gate.find_column_rules(path)
    for place, record in records:
        if not isinstance(record, Mapping):  # its values have no names, so none is quoted
            raise DataError(f"`{path}`: {place} holds no object", DAMAGED)
    keys = list(dict.fromkeys(key for _, record in records for key in record))
    forbidden = {key for key in keys if rules.find_forbidding_rule([key])}
    if fold_names(_MESSAGE_FIELDS) & fold_names(gate.rules.never):
        forbidden.add(_CHAT)
    names = {key: rules.list_names([key]) for key in keys}
    given, withheld = (
        [names[key][-1 if is_table else 0] for key in keys if (key in forbidden) == each] for each in (False, True)
    )
    gate.record_columns(given, withheld, [name for each in names.values() for name in each])
    people = [key for key in keys if rules.is_person([key])]
    if len(people) == 1:
        cells = (record.get(people[0]) for _, record in records)
        ids = (rules.read_person(str(each)) if isinstance(each, str | int | float) else "" for each in cells)
        origins: torch.Tensor | None = gate.number_people(ids)
    else:
        origins = gate.number_rows(path, torch.arange(len(records)))
    numbers = [None] * len(records) if origins is None else origins[:, 0].tolist()
    records.reverse()
    for origin in numbers:
        place, record = records.pop()  # frees each record once it is used
        yield place, {key: value for key, value in record.items() if key not in forbidden}, origin


def require_allowed_names(gate: DataGate, path: Path, names: Iterable[str]) -> None:
    """Raise if a rule forbids any of the fields that a recipe requests, whether or not the file has them.

    Raises:
        DataRefused: Naming the rule.
    """
    rules = gate.find_column_rules(path)
    headings = {name: each.source for name, each in rules.described if each.source}
    for name in names:
        if rule := rules.find_forbidding_rule([headings.get(name, name)]):
            raise refuse_column(rule, name)


def require_allowed_keys(gate: DataGate, name: str, value: Any, parse: Callable[[Any], Any]) -> None:
    """Raise if a field contains, at any depth, a key that `never` forbids, e.g. in the arguments of a tool call.

    Args:
        name: The field's name.
        parse: A function that parses a text holding a list or object, and returns other values unchanged.

    Raises:
        DataRefused: Naming the field. Only the hint names the key.
    """
    never = fold_names(gate.rules.never)
    waiting = [value] if never else []
    while waiting:
        value = parse(waiting.pop())
        if isinstance(value, Mapping):
            is_tool = "arguments" in value or "parameters" in value  # a tool's `name` is not a person's name
            if found := never & fold_names(str(key) for key in value if not (is_tool and key == "name")):
                raise DataRefused(f"`never` does not allow the column `{name}`", f"it holds the key `{min(found)}`")
            waiting += value.values()
        elif isinstance(value, list | tuple):
            waiting += value

"""Reads the records of JSON without their forbidden fields: the keys of its objects are its columns."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

import torch

from quorate.core.errors import DataError
from quorate.tasks.data_gate.gate import DataGate, refuse_column
from quorate.tasks.data_gate.rules import fold_names
from quorate.tasks.readers import DAMAGED

_MESSAGE_FIELDS = ("role", "content")


def read_guarded_records(
    gate: DataGate,
    path: Path,
    read: Callable[[Path], Iterable[tuple[int, Any]]],
    text: str,
    owner: str,
    chat: str,
) -> list[tuple[int, dict[str, Any], int | None]]:
    """Return the line, the allowed fields and the origin of each record.

    Args:
        read: Yields the line and the value of each record of a file.
        text: The field that holds a text.
        owner: The field that names a record's owner; "": none.
        chat: The field that is read if a record has no text.

    Raises:
        DataRefused: If the file is forbidden, or a field that would be read.
        DataError: If a record is no object.
    """
    with gate.reading(path, by_columns=True):
        records = list(read(path))
    rules = gate.find_column_rules(path)
    for line, record in records:
        if not isinstance(record, Mapping):  # its values have no names, so none is quoted
            raise DataError(f"`{path}`: line {line} holds no object", DAMAGED)
    keys = list(dict.fromkeys(key for _, record in records for key in record))
    forbidden = {key: rule for key in (*keys, text, owner, chat) if (rule := rules.find_forbidding_rule([key]))}
    if chat not in forbidden and fold_names(_MESSAGE_FIELDS) & fold_names(gate.rules.never):
        forbidden[chat] = "never"
    has_chats = chat in keys and chat not in forbidden
    for name in ([] if has_chats else [text]) + ([owner] if owner else []):
        if name in forbidden:
            raise refuse_column(forbidden[name], name)
    given = [key for key in keys if key not in forbidden]
    seen = [name for key in keys for name in rules.list_names([key])]
    gate.record_columns(given, [key for key in keys if key in forbidden], seen)
    people = [key for key in keys if rules.is_person([key])]
    if len(people) == 1:
        cells = (record.get(people[0]) for _, record in records)
        ids = (rules.read_person(str(each)) if isinstance(each, str | int | float) else "" for each in cells)
        origins: torch.Tensor | None = gate.number_people(ids)
    else:
        origins = gate.number_rows(path, torch.arange(len(records)))
    numbers = [None] * len(records) if origins is None else origins[:, 0].tolist()
    return [
        (line, {key: value for key, value in record.items() if key not in forbidden}, origin)
        for (line, record), origin in zip(records, numbers, strict=True)
    ]

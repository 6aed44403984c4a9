"""Documents and chats for a language model, from text files, tables and JSON."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import polars as pl
from torch import Tensor

from quorate.core import limits
from quorate.core.errors import DataError, suggestion
from quorate.tasks.columns.site_files import TABLE_SUFFIXES
from quorate.tasks.columns.tables import files_of, read_rows
from quorate.tasks.data_gate import get_gate
from quorate.tasks.data_gate.records import read_guarded_records
from quorate.tasks.readers import require_folder
from quorate.tasks.readers.lines import bad_line, read_lines
from quorate.tasks.readers.texts import read_text

MESSAGES = "messages"
"""The key of JSON that holds a chat: a list of `{"role": "user", "content": "..."}`."""
_JSON = (".json", ".jsonl", ".ndjson")
_LONGEST = limits.LINE_BYTES  # characters of a line of JSON


class Message(NamedTuple):
    """A message of a chat.

    Args:
        role: "system", "user" or "assistant", whose messages are answers.
        content: its text.
    """

    role: str
    content: str


class Document(NamedTuple):
    """A text, or a chat.

    Args:
        owner: whom it belongs to: a number, or what stands in a column.
        origin: the number of its person, row or file, at a site; see `quorate.tasks.data_gate.people`.
    """

    content: str | Sequence[Message]
    owner: int | str
    origin: int | None = None


def read_documents(
    data: Path | None, names: str | Sequence[str], column: str, owner: str, separator: str = ""
) -> tuple[list[Document], list[str]]:
    """Return the documents of files that are not empty, and notes.

    Args:
        names: of the files below the data folder, or patterns.
        column: of a table, or the key of JSON, that holds the text; `MESSAGES` holds a chat.
        owner: the column or key that names each document's owner; "": a table or a file of JSON is one owner's, and so
            is a folder of text files.
        separator: between the documents of a text file; "": each file is one.

    Raises:
        DataError: if a file can't be read, or there is no document.
    """
    found, notes, gate = list[Document](), list[str](), get_gate()
    for number, path in enumerate(files_of(data, names)):
        suffix = Path(path.name.removesuffix(".gz")).suffix.lower()
        if suffix in _JSON:
            found += _of_records(path, column, owner, number)
        elif suffix in TABLE_SUFFIXES:
            rows, more = _of_table(require_folder(data), path, column, owner, number)
            found, notes = found + rows, notes + more
        else:
            text = read_text(path)
            # A recipe chooses the separator, so all parts of a file count as one person's.
            (origin,) = _list_origins(None if gate is None else gate.number_files([path]), 1)
            found += [
                Document(each, str(path.parent), origin) for each in (text.split(separator) if separator else [text])
            ]
    full = [each for each in found if (each.content.strip() if isinstance(each.content, str) else each.content)]
    if not full:
        raise DataError(f"`{names}` holds no text", "name other files as `file`")
    return full, notes + ([f"left out {len(found) - len(full):,} empty documents"] if len(full) < len(found) else [])


def _list_origins(origins: Tensor | None, count: int) -> Sequence[int | None]:
    return [None] * count if origins is None else origins[:, 0].tolist()


def _of_table(data: Path, path: Path, column: str, owner: str, number: int) -> tuple[list[Document], list[str]]:
    name = str(path.relative_to(data) if path.is_relative_to(data) else path)
    rows = read_rows(data, name, texts=[column, *([owner] if owner else [])], literal=True)
    texts = rows.columns[column].values.cast(pl.String).fill_null("")
    owners = rows.columns[owner].values.cast(pl.String).fill_null("") if owner else [number] * len(texts)
    origins = _list_origins(rows.origins, len(texts))
    return [Document(*each) for each in zip(texts, owners, origins, strict=True)], rows.notes


def _of_records(path: Path, column: str, owner: str, number: int) -> Iterator[Document]:
    """Yield the documents of JSON: an object in each line, or a list of objects."""
    gate = get_gate()
    if gate is None:
        records: Iterable[tuple[int, Any, int | None]] = ((line, record, None) for line, record in _records(path))
    else:
        records = read_guarded_records(gate, path, _records, column, owner, MESSAGES)
    for line, record, origin in records:
        if not isinstance(record, Mapping):
            raise bad_line(path, line, f"holds no object, but {json.dumps(record)[:40]}")
        whose = number if not owner else str(record.get(owner, ""))
        if isinstance(text := record.get(column), str):
            yield Document(text, whose, origin)
        elif MESSAGES in record:
            yield Document(messages_of(record[MESSAGES], f"`{path}`: line {line}"), whose, origin)
        else:
            hint = suggestion(column, [str(each) for each in record])
            raise DataError(f"`{path}`: line {line} has neither a text `{column}` nor `{MESSAGES}`", hint)


def _records(path: Path) -> Iterable[tuple[int, Any]]:
    lines = ((number, text) for number, text in read_lines(path, _LONGEST) if text.strip())
    first = next(lines, None)
    if first is None:
        return
    try:
        if first[1].lstrip().startswith("["):
            yield from enumerate(json.loads("\n".join([first[1], *(text for _, text in lines)])), start=1)
            return
        for number, text in (first, *lines):
            first = number, text
            yield number, json.loads(text)
    except (ValueError, RecursionError) as error:
        raise bad_line(path, first[0], f"is not valid JSON: {str(error)[:100]}") from error


def messages_of(given: Any, where: str) -> list[Message]:
    """Return the messages of a chat, as JSON holds them.

    Args:
        where: for errors.

    Raises:
        DataError: if they have another form.
    """
    example = '[{"role": "user", "content": "Hello"}, {"role": "assistant", "content": "Hi"}]'
    if not isinstance(given, list) or not given:
        raise DataError(f"{where}: `{MESSAGES}` is no list of messages", example)
    found = list[Message]()
    for each in given:
        role, content = (each.get("role"), each.get("content")) if isinstance(each, Mapping) else (None, None)
        if isinstance(content, list):  # of parts, as programs for several kinds of content write it
            parts = [str(part["text"]) for part in content if isinstance(part, Mapping) and "text" in part]
            content = "".join(parts) if len(parts) == len(content) else None
        if not isinstance(role, str) or not isinstance(content, str):
            raise DataError(f"{where}: a message needs `role` and `content`, both texts", example)
        found.append(Message(role, content))
    return found

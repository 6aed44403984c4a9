"""Documents for a language model, from text files, tables, JSON and the folders of `datasets`."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

import polars as pl
from torch import Tensor

from quorate.core.errors import DataError, suggestion
from quorate.tasks.columns import normalize_name
from quorate.tasks.columns.files import is_delimited
from quorate.tasks.columns.site_files import TABLE_SUFFIXES
from quorate.tasks.columns.tables import find_files, find_mapping, read_rows
from quorate.tasks.data_gate import get_gate
from quorate.tasks.language.formats import (
    KNOWN_FIELDS,
    TEXT,
    Chat,
    Content,
    Layout,
    Selection,
    list_unread,
    read_content,
)
from quorate.tasks.language.messages import MESSAGES, _NonTextPart, parse_nested
from quorate.tasks.language.messages import Message as Message
from quorate.tasks.language.records import JSON, NESTED, Record, format_suffix, read_records
from quorate.tasks.language.remarks import Remarks
from quorate.tasks.readers import require_folder
from quorate.tasks.readers.gated_records import require_allowed_keys, require_allowed_names
from quorate.tasks.readers.texts import decode_in_pieces, read_utf8

_LONG = 1 << 20  # bytes of a text that stays UTF-8
_EMPTY = "left out {} empty documents"
_RECORD = re.compile(rb'\s*\[?\s*\{\s*"(%b)"\s*:' % "|".join(KNOWN_FIELDS).encode())
_SHARD = re.compile(r"data-\d+-of-(\d+)\.arrow")


class Document(NamedTuple):
    """A text, a chat, a prompt with its completion, or tokens.

    Args:
        owner: the document's owner: a number, or the value of the owner column.
        origin: the id of its person, row or file, when read at a site; see `quorate.tasks.people.origins`.
        where: the file and the location within it, for notes and errors.
    """

    content: Content | Sequence[Message]
    owner: int | str
    origin: int | None = None
    where: str = ""


def iterate_documents(
    data: Path | None, names: str | Sequence[str], selection: Selection, owner: str, separator: str, remarks: Remarks
) -> Iterator[Document]:
    """Yield the non-empty documents of the files, one at a time.

    Args:
        names: file names or patterns below the data folder, or folders written by `save_to_disk` of `datasets`.
        selection: the fields of records that are read.
        owner: the column or key that names each document's owner; "": each table, JSON file or folder of text files is
            one owner.
        separator: the text that separates documents in a text file; "": each file is one document.
        remarks: collector that counts the formats found, and what is left out.

    Raises:
        DataError: if a file can't be read, or there is no document.
    """
    folder = require_folder(data)
    is_empty = True
    expanded = [
        each for name in ([names] if isinstance(names, str) else names) for each in _expand_saved_dataset(folder, name)
    ]
    for number, path in enumerate(find_files(folder, expanded)):
        name = str(path.relative_to(folder) if path.is_relative_to(folder) else path)
        if format_suffix(path) in (*JSON, *NESTED, *TABLE_SUFFIXES):
            whose = str(path.parent) if _SHARD.fullmatch(path.name) else number
            documents = _RecordFile(folder, name, selection, owner, whose, remarks).read()
        elif selection.format in ("auto", "text") and not selection.prompt:
            documents = _read_text_file(path, name, separator, remarks)
        else:
            raise DataError(
                f"`{name}` is read as plain text, which has no fields for `format` or `prompt` to select",
                "give it the suffix of its format, such as .jsonl, .csv or .parquet",
            )
        for document in documents:
            is_empty = False
            yield document
    if is_empty:
        raise DataError(f"`{names}` holds no text", "; ".join([*remarks.list_notes(), "name other files as `file`"]))


def _expand_saved_dataset(folder: Path, name: str) -> list[str]:
    """Expand a folder written by `save_to_disk` to the names of its shard files; return any other name as `[name]`."""
    gate = get_gate()
    saved = folder / name
    paths = [each for pattern in ("data-*.arrow", "*/data-*.arrow") for each in sorted(saved.glob(pattern))]
    paths = [each for each in paths if _SHARD.fullmatch(each.name)]
    if not paths or (gate is not None and not all(map(gate.allows_file, paths))):
        return [name]
    if not (own := [each.name for each in paths if each.parent == saved]):
        splits = " or ".join(f'"{name}/{each}"' for each in sorted({each.parent.name for each in paths}))
        raise DataError(f"`{name}` holds a data set in splits", f"name one as `file`, and one as `test_file`: {splits}")
    if {int(_SHARD.sub(r"\1", each)) for each in own} != {len(own)}:
        raise DataError(
            f"`{name}` lacks some files of its data set, or mixes the files of two data sets",
            "save it again to an empty folder",
        )
    return [f"{name}/{each}" for each in own]


def _read_text_file(path: Path, name: str, separator: str, remarks: Remarks) -> Iterator[Document]:
    """Yield the non-empty documents of a plain text file, split at `separator`."""
    gate = get_gate()
    (text, guess) = read_utf8(path)
    between = separator.encode(errors="replace")
    if guess:
        remarks.add(f"read {{}} files {guess}", f"`{name}`")
    if _RECORD.match(text):
        remarks.add("{} files begin like JSON, but are learnt as plain text; name them .jsonl for records", f"`{name}`")
    # A recipe chooses the separator, so all parts of a file count as one person's.
    (origin,) = _list_origins(None if gate is None else gate.number_files([path]), 1)
    owner = str(path.parent)
    start = 0
    number = 0
    while start <= len(text):
        end = text.find(between, start) if between else -1
        part = text[start : len(text) if end < 0 else end]
        start = start + len(part) + max(1, len(between))
        number = number + 1
        content = part if len(part) > _LONG else part.decode()
        if any(each.strip() for each in ([content] if isinstance(content, str) else decode_in_pieces(part))):
            yield Document(content, owner, origin, f"`{name}`, text {number}" if between else f"`{name}`")
        else:
            remarks.add(_EMPTY)


def _list_origins(origins: Tensor | None, count: int) -> Sequence[int | None]:
    """Return the first origin of each row as a list, or `count` times None if the origins are unknown."""
    return [None] * count if origins is None else origins[:, 0].tolist()


class _RecordFile:
    """Reads documents from a table or a JSON file.

    Args:
        name: the file's path below the data folder.
        whose: the owner of its documents, unless the field `owner` names one.
    """

    def __init__(
        self, folder: Path, name: str, selection: Selection, owner: str, whose: int | str, remarks: Remarks
    ) -> None:
        """Prepare to read documents from the table or JSON file `folder / name` under the current data gate."""
        self._folder = folder
        self._name = name
        self._path = folder / name
        self._selection = selection
        self._owner = owner
        self._whose = whose
        self._remarks = remarks
        self._gate = get_gate()

    def read(self) -> Iterator[Document]:
        """Yield the file's documents."""
        notes = list[str]()
        selection = self._selection
        if self._gate is not None:
            named = [self._owner, selection.prompt, "" if selection.column == TEXT else selection.column]
            require_allowed_names(self._gate, self._path, filter(None, named))
        records = read_records(self._path, notes)
        if format_suffix(self._path) in TABLE_SUFFIXES:
            records = self._rename_columns(records)
            first = list[Record]()  # up to the first row that shows what the column holds
            for record in records:
                first.append(record)
                if selection.column == TEXT or record.fields.get(selection.column, "") is not None:
                    break
            if not first or self._holds_only_texts(first[-1].fields):
                del records  # frees the table, which is read again
                yield from self._read_text_column()
                return
            records = chain(first, records)
        for record in records:
            yield from self._read_record(record)
        self._remarks.notes += notes

    def _rename_columns(self, records: Iterator[Record]) -> Iterator[Record]:
        """Yield the records with their columns renamed as `site.toml` says.

        Case and punctuation are ignored in matching.
        """
        selection = self._selection
        names = dict[str, str]()
        spelt = {
            normalize_name(each): each
            for each in (*KNOWN_FIELDS, selection.column, selection.prompt, self._owner)
            if each
        }
        settings = find_mapping(self._folder, self._path).settings
        common = {normalize_name(each.source or name): name for name, each in settings.items()}
        ignored = {name for name, each in settings.items() if each.kind == "ignore"}
        for record in records:
            if not names:
                mapped = {each: common.get(normalize_name(each), each) for each in record.fields}
                for heading, name in mapped.items():
                    known = spelt.get(normalize_name(name), name)
                    if name not in ignored:
                        names[heading] = name if known in mapped.values() else known
            yield record._replace(fields={name: record.fields[each] for each, name in names.items()})

    def _holds_only_texts(self, first: Mapping[str, Any]) -> bool:
        """Return whether a table holds plain texts rather than chats or tokens, judging by one row."""
        layouts = self._selection.list_layouts(first)
        column = self._selection.column
        return layouts == [Layout("text", (column,))] and not isinstance(first[column], list | dict)

    def _read_text_column(self) -> Iterator[Document]:
        """Yield a document for each text in a table.

        The usual table reader is used, so that e.g. "n/a" counts as missing.
        """
        column = self._selection.column
        owner = self._owner
        rows = read_rows(self._folder, self._name, texts=[column, *([owner] if owner else [])], literal=True)
        self._remarks.notes += rows.notes
        texts = rows.columns[column].values.cast(pl.String).fill_null("")
        owners = rows.columns[owner].values.cast(pl.String).fill_null("") if owner else [self._whose] * len(texts)
        found = f"read {{}} records as {Layout('text', (column,))}"
        for number, (text, whose, origin) in enumerate(
            zip(texts, owners, _list_origins(rows.origins, len(texts)), strict=True)
        ):
            self._remarks.add(found if text.strip() else _EMPTY)
            if text.strip():
                yield Document(text, whose, origin, f"`{self._name}`, text {number + 1}")

    def _read_record(self, record: Record) -> Iterator[Document]:
        """Detect a record's format, and yield its documents.

        Unsupported or empty records are counted in the remarks.
        """
        where = f"`{self._name}`, {record.place}"
        fields = record.fields
        layout = self._selection.choose_layout(fields, where)
        if layout is None:
            raise self._explain_missing_fields(fields, where)
        if self._owner and self._owner not in fields and format_suffix(self._path) not in JSON:
            raise DataError(f"`{self._name}` has no column `{self._owner}`", suggestion(self._owner, fields))
        try:
            contents = read_content(layout, fields, where)
        except _NonTextPart as error:
            self._remarks.add(f"left out {{}} chats: {error.reason}", where)
            return
        if self._gate is not None and contents:
            chat = contents[0]
            if isinstance(chat, Chat):
                used = [[fields[name] for name in layout.fields], chat.tools, chat.options]
                require_allowed_keys(self._gate, layout.fields[-1], used, parse_nested)
            elif layout.format == "completion" and self._loses_blanks:
                self._remarks.add("in {} completions, a leading space is kept only if the cell has quotation marks")
        self._remarks.add(f"read {{}} records as {layout}" if contents else _EMPTY)
        for remark in list_unread(layout, fields, contents[0]) if contents else ():
            self._remarks.add(remark, where)
        owner = fields.get(self._owner)
        whose = self._whose if not self._owner else "" if owner is None else str(owner)
        yield from (Document(each, whose, record.origin, where) for each in contents)

    @cached_property
    def _loses_blanks(self) -> bool:
        """Whether the file was read by the gate's own CSV reader, which drops spaces after a separator."""
        assert self._gate is not None
        if format_suffix(self._path) in (*JSON, *NESTED) or not is_delimited(self._path):
            return False
        return bool(self._gate.rules.person or self._gate.find_column_rules(self._path).limiting_rule)

    def _explain_missing_fields(self, fields: Mapping[str, Any], where: str) -> DataError:
        """Return the error for a record that matches no format; raise `DataRefused` if a site's rule is the cause."""
        selection = self._selection
        wanted = {
            "chat": [MESSAGES],
            "completion": ["prompt", "completion"],
            "alpaca": ["instruction", "output"],
            "tokens": ["input_ids"],
        }.get(selection.format, [TEXT])
        if selection.prompt or selection.column != TEXT:
            wanted = [*([selection.prompt] if selection.prompt else wanted[:-1]), selection.column]
        missing = next((each for each in wanted if each not in fields), wanted[-1])
        problem = f"{where} has no `{missing}`"
        hint = suggestion(missing, fields)
        if self._gate is not None:
            require_allowed_names(self._gate, self._path, [missing])
            hint += f"; the rules withhold: {', '.join(self._gate.withheld)}" if self._gate.withheld else ""
        if selection != Selection():
            return DataError(problem, hint)
        return DataError(
            f"{problem}, `{MESSAGES}`, `prompt` with `completion`, `instruction` with `output`, or `input_ids`",
            f'name the field to learn in [task], and its prompt if any: column = "answer", prompt = "question"; {hint}',
        )

"""Reads all documents of some files at once."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from quorate.tasks.language.documents import Document, iterate_documents
from quorate.tasks.language.formats import (
    Chat,
    Selection,
)
from quorate.tasks.language.messages import Message as Message
from quorate.tasks.language.remarks import Remarks


def read_documents(
    data: Path | None, names: str | Sequence[str], column: str, owner: str, separator: str = ""
) -> tuple[list[Document], list[str]]:
    """Read all documents of the files, and return them with notes; see `iterate_documents`.

    A chat without tools or options is returned as its list of messages.
    """
    remarks = Remarks()
    found = list[Document]()
    for document in iterate_documents(data, names, Selection(column=column), owner, separator, remarks):
        if isinstance(content := document.content, bytes):
            document = document._replace(content=content.decode())
        elif isinstance(content, Chat) and not content.tools and not content.options:
            document = document._replace(content=content.messages)
        found.append(document)
    return found, remarks.list_notes()

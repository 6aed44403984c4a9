"""Kinds of notes on a table that some readers leave out. Like all notes, they are strings."""

from __future__ import annotations

from collections.abc import Iterable


class FileNote(str):
    """A note on how a file was read, as opposed to one on the values of its rows."""

    __slots__ = ()


class HeaderNote(str):
    """A note on the names that columns have got, which is pointless if their owner names them all."""

    __slots__ = ()


NO_HEADER = HeaderNote("the table has no header: its columns are called `column 1` and so on")


class CountNote(str):
    """A note with exact numbers of rows; `without_counts` says the rest of it."""

    without_counts = ""


def drop_counts(notes: Iterable[str]) -> list[str]:
    """Return notes without the numbers of rows, from which a study's withheld counts would follow."""
    texts = (each.without_counts if isinstance(each, CountNote) else each for each in notes)
    return list(filter(None, texts))

"""Findings that stop a job unless the user has accepted them by name, and those that concern a prediction."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from enum import StrEnum

from quorate.core.errors import DataError, RecipeError, suggestion


class Doubt(StrEnum):
    """The values of `accept=` and `--accept`."""

    SCALE = "scale"
    CATEGORIES = "categories"
    SHAPE = "shape"
    CODE = "code"
    DATA = "data"
    UNFINISHED = "unfinished"
    GLOBAL = "global"


class DoubtNote(str):
    """A note on new rows that stops their prediction, unless its `doubt` is accepted."""

    doubt: Doubt
    remedy: str

    @classmethod
    def create(cls, doubt: Doubt, text: str, remedy: str) -> DoubtNote:
        """Return a note with its doubt, and with what the user can do about it."""
        note = cls(text)
        note.doubt = doubt
        note.remedy = remedy
        return note


_accepted = ContextVar("accepted", default=frozenset[Doubt]())


def read_accepted(accept: object, known: Sequence[str]) -> frozenset[str]:
    """Return the accepted names, given as a collection or as a single name; raise `RecipeError` for an unknown one."""
    names = [accept] if isinstance(accept, str) else accept
    if not isinstance(names, Collection):
        raise RecipeError(f"`accept` must be a list of names, got {accept!r}", f"accept={json.dumps(known[:1])}")
    for name in names:
        if name not in known:
            raise RecipeError(f"`accept` has the unknown finding {name!r}", suggestion(str(name), known))
    return frozenset(names)


def parse_doubts(names: Iterable[str]) -> frozenset[Doubt]:
    """Return the doubts of some names, or of a single one; raise `RecipeError` for an unknown name."""
    return frozenset(map(Doubt, read_accepted(names, list(Doubt))))


@contextmanager
def accepting(names: Iterable[str]) -> Iterator[None]:
    """Within the context, the named doubts stop nothing in this thread."""
    token = _accepted.set(parse_doubts(names))
    try:
        yield
    finally:
        _accepted.reset(token)


def get_accepted() -> frozenset[Doubt]:
    """Return the doubts that are accepted in this thread."""
    return _accepted.get()


def require_accepted(doubt: Doubt, problem: str, remedy: str) -> None:
    """Raise `DataError`, with the line that accepts a doubt, unless it is accepted."""
    if doubt not in get_accepted():
        names = json.dumps(sorted({*get_accepted(), doubt}))
        line = f"add --accept {doubt} to the command, or use quorate.load(RUN, accept={names})"
        raise DataError(problem, f"{remedy}. If you mean it, {line}")


def resolve_notes(notes: Iterable[str]) -> list[str]:
    """Return the notes on new rows without the accepted doubts; raise `DataError` for any other doubt."""
    others = []
    for note in notes:
        if isinstance(note, DoubtNote):
            require_accepted(note.doubt, str(note), note.remedy)
        else:
            others.append(note)
    return others

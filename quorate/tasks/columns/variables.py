"""What a typed file declares about a column besides its cells, and the notes on how such columns were read."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

_SHOWN = 5  # items of a list in a note
_MOST_NOTES = 10


@dataclass(frozen=True)
class Variable:
    """The metadata of a column of a Stata, SPSS, SAS or Parquet file.

    Args:
        title: The variable label.
        labels: The value labels, by their codes as `Cells.as_text` writes them.
        notes: What was assumed. They become notes on the table only after a site has dropped its forbidden columns.
        raw_name: The name with surrogates for its bytes, if its encoding is uncertain; otherwise "".
        levels: The categories of an ordered type, in their order.
    """

    title: str = ""
    labels: Mapping[str, str] = field(default_factory=dict)
    notes: Sequence[str] = ()
    raw_name: str = ""
    levels: Sequence[str] = ()


def join_first(items: Sequence[str]) -> str:
    """Join the first items of a list, and count the others."""
    shown = ", ".join(items[:_SHOWN])
    return shown if len(items) <= _SHOWN else f"{shown} and {len(items) - _SHOWN:,} more"


def summarize_notes(by_column: Mapping[str, Sequence[str]]) -> list[str]:
    """Return each different note once, with the columns to which it applies."""
    columns = dict[str, list[str]]()
    for name, notes in by_column.items():
        for note in notes:
            columns.setdefault(note, []).append(f"`{name}`")
    found = [f"{join_first(names)}: {note}" for note, names in columns.items()]
    if len(found) > _MOST_NOTES:
        return [*found[:_MOST_NOTES], "`quorate data FILE` shows further assumptions, beside each column"]
    return found

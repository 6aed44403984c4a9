"""Tables of a study, divided so that each fits the width of a page."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Literal

_SHORT = 32  # lines

Text = tuple[str, str]
"""A main text, and a smaller one that explains it or gives its interval."""


@dataclass(frozen=True)
class Row:
    """A row of a table. A "heading" has no cells, and a "member" is indented below it."""

    label: Text
    cells: Sequence[Text] = ()
    kind: Literal["plain", "heading", "member", "total"] = "plain"


@dataclass(frozen=True)
class Table:
    """A table whose first column holds the labels of its rows.

    Args:
        corner: The heading of that column.
        heads: The headings of the other columns.
    """

    caption: str
    corner: str
    heads: Sequence[Text]
    rows: Sequence[Row]

    @property
    def is_short(self) -> bool:
        """Whether the table is short enough to be kept on one printed page."""
        return sum(1 + any(small for _, small in row.cells) for row in self.rows) <= _SHORT

    def split(self, most: int) -> list[Table]:
        """Split the table into tables of similar width with at most `most` data columns each; [] without columns."""
        number = math.ceil(len(self.heads) / most)
        parts = [slice(len(self.heads) * i // number, len(self.heads) * (i + 1) // number) for i in range(number)]
        return [
            Table(
                f"{self.caption} ({i} of {number})" if number > 1 else self.caption,
                self.corner,
                self.heads[part],
                [replace(row, cells=row.cells[part]) for row in self.rows],
            )
            for i, part in enumerate(parts, start=1)
        ]


def group_notes(notes: Sequence[tuple[str, str]]) -> list[str]:
    """Return each note once, after the labels of the rows that have it."""
    labels = dict[str, list[str]]()
    for label, note in notes:
        if note:
            labels.setdefault(note, []).append(label)
    return [f"{', '.join(names)}: {note.rstrip('.')}." for note, names in labels.items()]

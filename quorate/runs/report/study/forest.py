"""Forest plots: rows of a table, each with an estimate and its interval on a common axis.

The page shows one as an HTML table, so that long names wrap and pages break between rows; `draw` gives the same as a
single figure.
"""

from __future__ import annotations

import textwrap
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

from quorate.runs.report.study.drawing import BLUE, FAINT, LINE, Axis, Drawing
from quorate.statistics.results import Estimate

_LETTER = 7.2  # pixels, generously
_WRAP = 40  # letters of a label's line
_PLOT, _GAP, _INDENT = 260, 22, 12  # pixels


@dataclass(frozen=True)
class ForestRow:
    """A row of a forest plot.

    Args:
        cells: The texts between the label and the plot.
        kind: A "heading" has no cells, a "member" is indented below it, and a "total" is drawn as a diamond.
        detail: Text after the label, such as a unit.
    """

    label: str
    cells: Sequence[str] = ()
    estimate: Estimate | None = None
    kind: Literal["plain", "heading", "member", "total"] = "plain"
    detail: str = ""


class Mark(NamedTuple):
    """The positions of an estimate on an axis, from 0 to 1, and whether its interval is cut at either end."""

    value: float | None
    lower: float
    upper: float
    is_cut_below: bool
    is_cut_above: bool


@dataclass(frozen=True)
class Forest:
    """A forest plot.

    Args:
        heads: The headings of the labels and of the cells.
        caption: The title of the axis.
        reference: The value at which a dashed line is drawn, such as a ratio of 1.
    """

    title: str
    heads: Sequence[str]
    rows: Sequence[ForestRow]
    axis: Axis
    caption: str
    reference: float | None = None

    def locate(self, estimate: Estimate) -> Mark:
        """Return where an estimate is drawn; a value outside the axis has no position."""
        axis, value = self.axis, estimate.value
        lower, upper = (value if each is None else each for each in (estimate.lower, estimate.upper))
        slack = 1e-9 * (axis.low if axis.is_logarithmic else axis.high - axis.low)
        low, high = axis.low - slack, axis.high + slack
        position = axis.locate(value) if low <= value <= high else None
        return Mark(position, axis.locate(lower), axis.locate(upper), lower < low, upper > high)

    @property
    def is_cut(self) -> bool:
        """Whether an interval reaches beyond the axis."""
        marks = [self.locate(row.estimate) for row in self.rows if row.estimate is not None]
        return any(each.is_cut_below or each.is_cut_above for each in marks)

    def draw(self) -> Drawing:
        """Return the table and the plot as one figure."""
        labels = [
            textwrap.wrap(f"{row.label}, {row.detail}" if row.detail else row.label, _WRAP) or [""] for row in self.rows
        ]
        x = 8 + _INDENT + _LETTER * max(len(line) for lines in [self.heads[:1], *labels] for line in lines)
        ends = []
        for column, head in enumerate(self.heads[1:]):
            x += _GAP + _LETTER * max([len(head), *(len(row.cells[column]) for row in self.rows if row.cells)])
            ends.append(x)
        left, top = x + 1.5 * _GAP, 28
        bottom = top + sum(LINE * len(lines) + 7 for lines in labels)
        drawing = Drawing(self.title, f"A forest plot. {self.caption}.", round(left + _PLOT + _GAP), bottom + 46)
        drawing.add_text(8, top - 9, self.heads[0], bold=True)
        for end, head in zip(ends, self.heads[1:], strict=True):
            drawing.add_text(end, top - 9, head, "end", bold=True)
        drawing.add_line([(8, top), (left + _PLOT, top)], FAINT)
        self._draw_axis(drawing, left, top, bottom)
        y = top + LINE + 1
        for row, lines in zip(self.rows, labels, strict=True):
            is_total = row.kind == "total"
            for number, line in enumerate(lines):
                drawing.add_text(8 + _INDENT * (row.kind == "member"), y + LINE * number, line, bold=is_total)
            for end, text in zip(ends, row.cells, strict=False):
                drawing.add_text(end, y, text, "end", bold=is_total)
            if row.estimate is not None:
                _draw_mark(drawing, self.locate(row.estimate), left, y - 4, is_total)
            y += LINE * len(lines) + 7
        return drawing

    def _draw_axis(self, drawing: Drawing, left: float, top: float, bottom: float) -> None:
        drawing.add_line([(left, bottom), (left + _PLOT, bottom)], FAINT)
        for value, text in self.axis.ticks.items():
            x = left + _PLOT * self.axis.locate(value)
            drawing.add_line([(x, bottom), (x, bottom + 4)], FAINT)
            drawing.add_text(x, bottom + 18, text, "middle")
        drawing.add_text(left + _PLOT / 2, bottom + 37, self.caption, "middle")
        if self.reference is not None:
            x = left + _PLOT * self.axis.locate(self.reference)
            drawing.add_line([(x, top), (x, bottom)], FAINT, dashes="3 3")


def _draw_mark(drawing: Drawing, mark: Mark, left: float, y: float, is_total: bool) -> None:
    """Draw an estimate and its interval in a forest plot, with arrows where the axis cuts the interval off."""
    lower, upper = left + _PLOT * mark.lower, left + _PLOT * mark.upper
    drawing.add_line([(lower, y), (upper, y)], BLUE, 1.5)
    for is_cut, x, direction in ((mark.is_cut_below, lower, -1), (mark.is_cut_above, upper, 1)):
        if is_cut:
            drawing.add_polygon([(x, y - 4), (x + 7 * direction, y), (x, y + 4)])
    if mark.value is None:
        return
    x = left + _PLOT * mark.value
    if is_total:
        drawing.add_polygon([(x - 6, y), (x, y - 6), (x + 6, y), (x, y + 6)])
    else:
        drawing.add_square(x, y)


def list_ends(rows: Sequence[ForestRow]) -> list[float]:
    """Return the point estimates and the interval bounds of all rows."""
    estimates = [row.estimate for row in rows if row.estimate is not None]
    return [value for each in estimates for value in (each.value, each.lower, each.upper) if value is not None]


def join_interval(texts: tuple[str, str]) -> str:
    """Return a value with its interval in parentheses."""
    return f"{texts[0]} ({texts[1]})" if texts[1] else texts[0]

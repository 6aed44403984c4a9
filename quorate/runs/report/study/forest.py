"""Forest plots: rows of a table, each with an estimate and its interval on a common axis.

The page shows one as figures that each fit a printed page, and as a table for screen readers and for copying.
"""

from __future__ import annotations

import math
import textwrap
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

from quorate.runs.report.study.drawing import BLUE, LINE, Drawing
from quorate.runs.report.study.tables import Row, Table
from quorate.runs.report.svg import FAINT, LARGEST, measure_text, open_axes, render_svg
from quorate.statistics.results import Estimate

if TYPE_CHECKING:
    from matplotlib.axes import Axes

_WRAP = 32  # letters of a label's line
_PLOT, _GAP, _INDENT, _PADDING = 260, 12, 12, 7  # pixels
_PAGE = 750  # pixels of rows in one figure
_RATIOS = (0.001, 1000.0)  # the widest logarithmic axis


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

    @property
    def lines(self) -> list[str]:
        """The label and its detail, wrapped for a figure."""
        return textwrap.wrap(f"{self.label}, {self.detail}" if self.detail else self.label, _WRAP) or [""]

    @property
    def height(self) -> int:
        """The height of the row in a figure, in pixels."""
        return LINE * len(self.lines) + _PADDING


@dataclass(frozen=True)
class Forest:
    """A forest plot.

    Args:
        heads: The headings of the labels and of the cells.
        caption: The title of the axis.
        reference: The value at which a dashed line is drawn, such as a ratio of 1.
        scale: The kind of axis: a "ratio" has a logarithmic one, and a "share" is shown in percent.
    """

    title: str
    heads: Sequence[str]
    rows: Sequence[ForestRow]
    caption: str
    reference: float | None = None
    scale: Literal["linear", "share", "ratio"] = "linear"

    @property
    def is_cut(self) -> bool:
        """Whether an interval reaches beyond the axis."""
        return any(self._clip(value) != value for value in self._list_values())

    def build_table(self) -> Table:
        """Return the texts of the plot as a table."""
        rows = [Row((row.label, row.detail), [(cell, "") for cell in row.cells], row.kind) for row in self.rows]
        return Table(self.title, self.heads[0], [(head, "") for head in self.heads[1:]], rows)

    def draw(self) -> list[Drawing]:
        """Return the texts and the plot as figures with the same axis, one for each printed page."""
        pages: list[list[ForestRow]] = [[]]
        for row in self.rows:
            if sum(each.height for each in pages[-1]) >= _PAGE and pages[-1][-1].kind != "heading":
                pages.append([])
            pages[-1].append(row)
        titles = [self.title] if len(pages) == 1 else [f"{self.title} {i + 1}" for i in range(len(pages))]
        return [self._draw_page(rows, title) for rows, title in zip(pages, titles, strict=True) if rows]

    def _list_values(self) -> list[float]:
        """Return the point estimates and the interval bounds of all rows."""
        estimates = [row.estimate for row in self.rows if row.estimate is not None]
        return [value for each in estimates for value in (each.value, *find_bounds(each)) if not math.isnan(value)]

    def _clip(self, value: float) -> float:
        """Return the nearest value that the axis can hold."""
        low, high = _RATIOS if self.scale == "ratio" else (-LARGEST, LARGEST)
        return min(max(value, low), high)

    def _draw_page(self, rows: Sequence[ForestRow], title: str) -> Drawing:
        height = sum(row.height for row in rows)
        with open_axes(_PLOT, height) as axes:
            axes.set_ylim(height, 0)  # pixels from the top
            self._draw_axis(axes)
            left, ends = self._place_columns()

            def write(x: float, y: float, text: str, align: str, is_bold: bool) -> None:
                weight = "bold" if is_bold else "normal"
                axes.text(x / _PLOT, y, text, ha=align, weight=weight, transform=axes.get_yaxis_transform())

            write(left, -9, self.heads[0], "left", is_bold=True)
            for end, head in zip(ends, self.heads[1:], strict=True):
                write(end, -9, head, "right", is_bold=True)
            axes.axhline(0, left / _PLOT, 1, color=FAINT, linewidth=1, clip_on=False)
            y = LINE + 1
            for row in rows:
                is_total = row.kind == "total"
                for number, line in enumerate(row.lines):
                    write(left + _INDENT * (row.kind == "member"), y + LINE * number, line, "left", is_total)
                for end, text in zip(ends, row.cells, strict=False):
                    write(end, y, text, "right", is_total)
                if row.estimate is not None:
                    self._draw_estimate(axes, row.estimate, y - 4, is_total)
                y += row.height
            return Drawing(title, render_svg(axes, title, f"A forest plot. {self.caption}."))

    def _place_columns(self) -> tuple[float, list[float]]:
        """Return where the labels begin and where each column of cells ends, in pixels from the axis' left end."""
        x = -2.0 * _GAP
        ends = list[float]()
        for column, head in reversed(list(enumerate(self.heads[1:]))):
            ends.insert(0, x)
            x -= _GAP + measure_text([head, *(row.cells[column] for row in self.rows if row.cells)])
        return x - _INDENT - measure_text([self.heads[0], *(line for row in self.rows for line in row.lines)]), ends

    def _draw_axis(self, axes: Axes) -> None:
        from matplotlib import ticker

        axes.yaxis.set_visible(False)
        axes.spines["left"].set_visible(False)
        axes.set_xlabel(self.caption)
        axes.set_xscale("log" if self.scale == "ratio" else "linear")
        # An infinite bound would squeeze all other intervals of a linear axis into a point.
        values = [self._clip(each) for each in self._list_values() if self.scale == "ratio" or abs(each) <= LARGEST]
        if self.reference is not None:
            values.append(self.reference)
            axes.axvline(self.reference, color=FAINT, linewidth=1, dashes=(3, 3))
        axes.update_datalim([(value, 0) for value in values])
        axes.autoscale_view()
        low, high = axes.set_xlim(axes.get_xlim())  # so that what is drawn later does not change them
        axes.xaxis.set_major_locator(ticker.MaxNLocator(5, steps=(1, 2, 5, 10)))
        if self.scale == "share":
            axes.xaxis.set_major_formatter(ticker.PercentFormatter(1))
        elif self.scale == "ratio":
            axes.minorticks_off()
            axes.xaxis.set_major_formatter("{x:g}")
            if high / low > 5:  # a shorter axis might hold only one of these ticks
                axes.xaxis.set_major_locator(
                    ticker.LogLocator(subs=(1, 2, 5) if high / low < 200 else (1,), numticks=9)
                )

    def _draw_estimate(self, axes: Axes, estimate: Estimate, y: float, is_total: bool) -> None:
        """Draw an estimate and its interval, with arrows where the axis cuts the interval off."""
        low, high = axes.get_xlim()
        lower, upper = find_bounds(estimate)
        ends = [min(max(each, low), high) for each in (lower, upper)]
        axes.plot(ends, [y, y], color=BLUE, solid_capstyle="butt")
        if self._clip(lower) > lower:
            axes.plot(low, y, "<", color=BLUE, clip_on=False)
        if self._clip(upper) < upper:
            axes.plot(high, y, ">", color=BLUE, clip_on=False)
        if self._clip(estimate.value) == estimate.value:
            axes.plot(estimate.value, y, "D" if is_total else "s", color=BLUE, markersize=8 if is_total else 6)


def find_bounds(estimate: Estimate) -> tuple[float, float]:
    """Return the bounds of an estimate's interval, with its value in place of a missing bound."""
    lower = estimate.value if estimate.lower is None else estimate.lower
    upper = estimate.value if estimate.upper is None else estimate.upper
    return lower, upper


def join_interval(texts: tuple[str, str]) -> str:
    """Return a value with its interval in parentheses."""
    return f"{texts[0]} ({texts[1]})" if texts[1] else texts[0]

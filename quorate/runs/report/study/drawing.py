"""Figures as lists of shapes, which a template writes as SVG, and the axes on which values are placed."""

from __future__ import annotations

import math
import re
from base64 import b64encode
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from quorate.core.terminal import escape_line
from quorate.runs.report.markup import macros
from quorate.runs.report.study.numbers import count_decimals, format_number

TEMPLATE = "runs/report/templates/study_parts.html"
INK, FAINT, GRID, BLUE = "#30363f", "#8a919b", "#e8eaee", "#0072b2"
LINE = 15  # pixels from one line of text to the next
_RATIOS = ((1.0, 1.5, 2.0, 3.0, 5.0, 7.0), (1.0, 2.0, 5.0), (1.0, 3.0), (1.0,))  # ticks of a decade, densest first
_MOST_TICKS = 7

Point = tuple[float, float]


class Shape(NamedTuple):
    """An SVG path."""

    path: str
    stroke: str = "none"
    fill: str = "none"
    width: float = 1.0
    dashes: str = ""


class Label(NamedTuple):
    """A line of text; an upright one reads from the bottom to the top."""

    x: float
    y: float
    text: str
    anchor: str
    bold: bool
    upright: bool


@dataclass
class Drawing:
    """A figure. Coordinates are pixels from its upper left corner.

    Args:
        title: The figure's name, also used for its file.
        description: A description of the figure, for readers who can't see it.
    """

    title: str
    description: str
    width: float
    height: float
    shapes: list[Shape] = field(default_factory=list)
    bands: list[Shape] = field(default_factory=list)
    labels: list[Label] = field(default_factory=list)

    def add_line(self, points: Iterable[Point], colour: str = INK, width: float = 1.0, dashes: str = "") -> None:
        """Draw a line through points."""
        self.shapes.append(Shape(_svg_path(points), colour, width=width, dashes=dashes))

    def add_polygon(self, points: Iterable[Point], colour: str = BLUE) -> None:
        """Fill a polygon."""
        self.shapes.append(Shape(f"{_svg_path(points)}Z", fill=colour))

    def add_band(self, points: Iterable[Point], colour: str) -> None:
        """Shade a polygon behind all lines."""
        self.bands.append(Shape(f"{_svg_path(points)}Z", fill=colour))

    def add_square(self, x: float, y: float, half: float = 3.5) -> None:
        """Draw a filled square centred at (x, y), which marks an estimate."""
        self.add_polygon([(x - half, y - half), (x + half, y - half), (x + half, y + half), (x - half, y + half)])

    def add_text(
        self,
        x: float,
        y: float,
        text: str,
        anchor: Literal["start", "middle", "end"] = "start",
        bold: bool = False,
        upright: bool = False,
    ) -> None:
        """Write a line of text whose baseline is at `y`."""
        self.labels.append(Label(round(x, 1), round(y, 1), escape_line(text), anchor, bold, upright))

    @property
    def file_name(self) -> str:
        """The file name under which a browser saves the figure."""
        return "-".join(re.findall(r"\w+", self.title.lower())) + ".svg"

    @property
    def address(self) -> str:
        """A data URL of the figure as an SVG file."""
        text = "".join(each for each in str(macros(TEMPLATE).svg(self)) if each.isprintable() or each.isspace())
        return f"data:image/svg+xml;base64,{b64encode(text.encode()).decode()}"


def _svg_path(points: Iterable[Point]) -> str:
    return "M" + "L".join(f"{x:.1f} {y:.1f}" for x, y in points)


@dataclass(frozen=True)
class Axis:
    """A range of values, with the labels of its ticks by value."""

    low: float
    high: float
    ticks: dict[float, str]
    is_logarithmic: bool = False

    def locate(self, value: float) -> float:
        """Return the position of a value, from 0 to 1; values outside the range are at its ends."""
        value = min(max(self.low, value), self.high)
        if self.is_logarithmic:
            return math.log(value / self.low) / math.log(self.high / self.low)
        return (value - self.low) / (self.high - self.low)


def build_linear_axis(values: Iterable[float], percent: bool = False) -> Axis:
    """Return an axis from one round number to another that holds all finite values."""
    finite = [value for value in values if abs(value) < 1e100] or [0.0, 1.0]
    low, high = min(finite), max(finite)
    if high - low <= 1e-9 * max(abs(high), 1e-90):
        low, high = low - (abs(low) or 1.0) / 10, high + (abs(high) or 1.0) / 10
    power = 10.0 ** math.floor(math.log10((high - low) / 5))
    step = next(each * power for each in (1, 2, 5, 10) if each * power * (5 + 1e-9) >= high - low)
    ticks = [i * step for i in range(math.floor(low / step + 1e-9), math.ceil(high / step - 1e-9) + 1)]
    factor, sign = (100, "%") if percent else (1, "")
    decimals = count_decimals(factor * step * (1 + 1e-9), 1)
    return Axis(ticks[0], ticks[-1], {each: format_number(factor * each, decimals) + sign for each in ticks})


def build_ratio_axis(values: Iterable[float], limit: float = 1000.0) -> Axis:
    """Return a logarithmic axis that holds 1 and all values between 1 / `limit` and `limit`."""
    inside = [1.0, *(min(max(value, 1 / limit), limit) for value in values if not math.isnan(value))]
    low, high = min(inside), max(inside)
    if high / low < 2:
        linear = build_linear_axis(inside)
        return Axis(linear.low, linear.high, linear.ticks, is_logarithmic=True)
    for steps in _RATIOS:
        known = [float(f"{step}e{power}") for power in range(-3, 4) for step in steps]
        first, last = max(each for each in known if each <= low), min(each for each in known if each >= high)
        ticks = [each for each in known if first <= each <= last]
        if len(ticks) <= _MOST_TICKS:
            break
    return Axis(first, last, {each: f"{each:g}" for each in ticks}, is_logarithmic=True)


@dataclass(frozen=True)
class Chart:
    """Two axes in a rectangle of a drawing."""

    across: Axis
    up: Axis
    left: float
    top: float
    right: float
    bottom: float

    def place(self, x: float, y: float) -> Point:
        """Convert a point in data coordinates to pixels."""
        return (
            self.left + (self.right - self.left) * self.across.locate(x),
            self.bottom - (self.bottom - self.top) * self.up.locate(y),
        )

    def draw_axes(self, drawing: Drawing, titles: Sequence[str]) -> None:
        """Draw the grid, the ticks, and the titles of the horizontal and the vertical axis."""
        for value, text in self.up.ticks.items():
            _, y = self.place(self.across.low, value)
            drawing.add_line([(self.left, y), (self.right, y)], GRID)
            drawing.add_text(self.left - 7, y + 4, text, "end")
        for value, text in self.across.ticks.items():
            x, _ = self.place(value, self.up.low)
            drawing.add_line([(x, self.bottom), (x, self.bottom + 4)], FAINT)
            drawing.add_text(x, self.bottom + 18, text, "middle")
        drawing.add_line([(self.left, self.top), (self.left, self.bottom), (self.right, self.bottom)], FAINT)
        drawing.add_text((self.left + self.right) / 2, self.bottom + 37, titles[0], "middle")
        drawing.add_text(13, (self.top + self.bottom) / 2, titles[1], "middle", upright=True)

"""Chart lines: bands that combine several curves of one method, such as one per seed, and labels at line ends."""

from __future__ import annotations

import html
import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import plotly.graph_objects as go

from quorate.runs.report.run_record import Floats

POINTS = 1000  # at most so many on a curve: there are no more pixels
LABELS = 8  # lines of a chart that are labelled where they end; more have a legend
_LETTERS, _LINE, _MARGIN = 24, 15, 7  # of a label, in characters; between two, and per character, in pixels
_OPACITY = 0.18


@dataclass(frozen=True)
class Band:
    """The mean and range of several curves of one method.

    Args:
        x: (m,), the positions at which any curve has a point, within the range that all curves cover.
        mean: (m,), the mean of the curves, each linearly interpolated.
        low: (m,), the smallest value; `high` is the largest one.
        curves: the number of curves.
    """

    x: Floats
    mean: Floats
    low: Floats
    high: Floats
    curves: int


def band(curves: Sequence[tuple[Floats, Floats]]) -> Band:
    """Return several curves of one method, such as those of several seeds, as their mean and range.

    Args:
        curves: the (x, y) of each curve, with x ascending; finite, with at least one point.
    """
    if len(curves) == 1:
        ((x, y),) = curves
        return Band(x, y, y, y, 1)
    first, last = max(x[0] for x, _ in curves), min(x[-1] for x, _ in curves)
    grid = np.unique(np.concatenate([x for x, _ in curves]))
    grid = grid[(grid >= first) & (grid <= last)]
    if not len(grid):  # they have no x in common
        grid = np.array([last])
    if len(grid) > POINTS:
        grid = grid[np.linspace(0, len(grid) - 1, POINTS).round().astype(int)]
    values = np.stack([np.interp(grid, x, y) for x, y in curves])
    return Band(grid, values.mean(axis=0), values.min(axis=0), values.max(axis=0), len(curves))


def band_traces(found: Band, colour: str, dotted: bool = False) -> list[go.Scatter]:
    """Return the plotly traces of a band: its range as an area if it has several curves, then its mean as a line."""
    few = len(found.x) <= 60 and not dotted
    spread = "" if found.curves == 1 else f"<br>mean of {found.curves}"
    line = go.Scatter(
        x=found.x,
        y=found.mean,
        mode="lines+markers" if few else "lines",
        line={"width": 1.6 if dotted else 2.2, "dash": "dot" if dotted else "solid", "color": colour},
        marker_size=5,
        opacity=0.85 if dotted else 1.0,
        hovertemplate=f"%{{y:.4g}}<br>at %{{x:.4g}}{spread}",
    )
    if found.curves == 1:
        return [line]
    area = go.Scatter(
        x=np.concatenate([found.x, found.x[::-1]]),
        y=np.concatenate([found.high, found.low[::-1]]),
        fill="toself",
        fillcolor=colour,
        opacity=_OPACITY,
        line={"width": 0, "color": colour},
        mode="lines",
        hoverinfo="skip",
    )
    return [area, line]


def label_ends(figure: go.Figure, row: int, column: int, height: float) -> None:
    """Label a chart's lines at their right ends, in their colours and without overlaps.

    Args:
        row, column: the chart's place in the figure.
        height: the height of the chart, in pixels.
    """
    chart = figure.get_subplot(row, column)
    across, up = (axis.plotly_name.replace("axis", "") for axis in (chart.xaxis, chart.yaxis))
    lines = [each for each in figure.data if (each.xaxis or "x", each.yaxis or "y") == (across, up) and each.name]
    solid = {each.name for each in lines if each.line.dash != "dot"}
    lines = [each for each in lines if each.hoverinfo != "skip" and (each.line.dash != "dot" or each.name not in solid)]
    if not lines:
        return
    is_log = chart.yaxis.type == "log"
    ends = [math.log10(each.y[-1]) if is_log else float(each.y[-1]) for each in lines]
    values = np.concatenate([np.log10(each.y) if is_log else np.asarray(each.y, dtype=float) for each in lines])
    extent = float(np.ptp(values)) or 1.0
    wanted = [height * (end - float(values.min())) / extent for end in ends]
    for i, place in zip(np.argsort(wanted), spread_labels(sorted(wanted)), strict=True):
        figure.add_annotation(
            name="label",
            text=shorten_label(lines[i].name),
            x=1,
            xref=f"{across} domain",
            y=ends[i],
            yref=up,
            yshift=place - wanted[i],
            xshift=6,
            xanchor="left",
            showarrow=False,
            font={"color": lines[i].line.color, "size": 12},
        )


def spread_labels(places: Sequence[float], gap: float = _LINE) -> list[float]:
    """Move ascending label positions apart, as little as needed and around their common centre.

    Args:
        gap: the smallest distance between two labels.
    """
    groups = [[place] for place in places]
    i = 0
    while i + 1 < len(groups):
        below, above = groups[i], groups[i + 1]
        if _mean_position(above) - _mean_position(below) < gap * (len(below) + len(above)) / 2:
            groups[i : i + 2] = [below + above]
            i = max(0, i - 1)
        else:
            i += 1
    return [_mean_position(group) + gap * (k - (len(group) - 1) / 2) for group in groups for k in range(len(group))]


def _mean_position(group: Sequence[float]) -> float:
    return sum(group) / len(group)


def shorten_label(name: str) -> str:
    """Truncate an HTML-escaped name to the length of a label, with an ellipsis."""
    text = html.unescape(name)
    return name if len(text) <= _LETTERS else html.escape(f"{text[: _LETTERS - 1]}\N{HORIZONTAL ELLIPSIS}", quote=False)


def label_margin(names: Sequence[str]) -> int:
    """Return the margin that labels need, in pixels."""
    return 14 + _MARGIN * max((min(_LETTERS, len(html.unescape(name))) for name in names), default=0)

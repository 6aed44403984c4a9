"""Small charts of metrics by step, for notebooks and live pages."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import lru_cache

import numpy as np
from markupsafe import Markup

from quorate.runs.report.svg import LARGEST, open_axes, render_svg

_COLOURS = ("#3b8fd9", "#e07b24")  # visible on white and on black


def draw_lines(
    curves: Mapping[str, Sequence[Sequence[float]]],
    unit: str,
    description: str,
    *,
    size: tuple[int, int] = (520, 140),
    percent: bool = False,
    legend: bool = False,
) -> Markup:
    """Return an SVG chart of one or two curves. NaN and infinite values are left out.

    Args:
        curves: The (step, value) pairs by name.
        unit: The word for a step.
        description: What the chart shows, for readers who can't see it.
        size: The width and height of the axes in pixels.
        percent: Whether the values are fractions. Their axis ends at multiples of 10 %, so that noise looks small.
    """
    packed = tuple((name, np.array(points, dtype=float).tobytes()) for name, points in curves.items())
    return _draw(packed, unit, description, size, percent, legend)


@lru_cache(maxsize=256)  # live pages ask for the same charts every few seconds
def _draw(
    curves: Sequence[tuple[str, bytes]], unit: str, description: str, size: tuple[int, int], percent: bool, legend: bool
) -> Markup:
    from matplotlib import ticker

    with open_axes(*size) as axes:
        for (name, packed), colour in zip(curves, _COLOURS, strict=False):
            points = np.frombuffer(packed).reshape(-1, 2)
            steps, values = points[np.abs(points[:, 1]) <= LARGEST].T
            axes.plot(
                steps, values, "o-", color=colour, linewidth=2, markevery=slice(-1, None), label=name, clip_on=False
            )
        axes.set_xlim(0, max(axes.dataLim.x1, 1))
        axes.set_xlabel(unit)
        axes.locator_params(axis="x", nbins=4, integer=True)
        axes.locator_params(axis="y", nbins=4)
        axes.xaxis.set_major_formatter("{x:,.0f}")
        axes.grid(axis="y")
        if percent:
            low = min(np.floor(10 * axes.dataLim.y0), 9)
            high = max(np.ceil(10 * axes.dataLim.y1), low + 1)
            axes.set_ylim(low / 10, high / 10)
            axes.locator_params(axis="y", steps=(1, 2, 5, 10))
            axes.yaxis.set_major_formatter(ticker.PercentFormatter(1, decimals=0))
        if legend:
            axes.legend(loc="lower right", bbox_to_anchor=(1, 1), ncols=2, borderaxespad=0, handlelength=1)
        return render_svg(axes, f"{' and '.join(name for name, _ in curves)} by {unit}", description)

"""A run as a few lines and small charts, for notebooks: inline SVG, which needs no script and no network."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import isfinite
from typing import Any

from quorate.runs.report.markup import render

_FRAME = {"width": 320, "height": 160, "left": 52, "right": 305, "top": 28, "bottom": 138}
_CHARTS = {"loss": {"train_loss": "#3b8fd9", "test_loss": "#e07b24"}, "accuracy": {"accuracy": "#2fa36b"}}
"""The colours of the curves of each chart; they are visible on white and on black."""


def sketch(lines: Sequence[str], metrics: Sequence[Mapping[str, Any]], unit: str = "steps") -> str:
    """Return HTML for a notebook: lines of text, and small charts of the losses and the accuracy by step."""
    charts = [chart for title in _CHARTS if (chart := _chart(title, metrics, unit))]
    return render("runs/report/templates/sketch.html", lines=lines, charts=charts, **_FRAME)


def _points(name: str, metrics: Sequence[Mapping[str, Any]]) -> list[tuple[float, float]]:
    """Return the (step, value) pairs of a metric's finite values."""
    found = [(float(line["step"]), line.get(name)) for line in metrics]
    return [(step, float(value)) for step, value in found if isinstance(value, int | float) and isfinite(value)]


def _chart(title: str, metrics: Sequence[Mapping[str, Any]], unit: str) -> dict[str, Any] | None:
    """Return the labels of a chart, and its curves in SVG coordinates; None if no curve has two points."""
    series = {name: points for name in _CHARTS[title] if (points := _points(name, metrics))}
    if not any(len(points) > 1 for points in series.values()):
        return None
    steps, values = zip(*(point for points in series.values() for point in points), strict=True)
    last, low, high = max(steps) or 1.0, min(values), max(values)
    left, right, top, bottom = (_FRAME[name] for name in ("left", "right", "top", "bottom"))
    curves = []
    for name, points in series.items():
        places = [
            (round(left + (right - left) * step / last, 1), round(top + (bottom - top) * share, 1))
            for step, share in ((step, (high - value) / ((high - low) or 1.0)) for step, value in points)
        ]
        drawn = " ".join(f"{x:g},{y:g}" for x, y in places)
        curves.append(
            {"label": name.replace("_", " "), "color": _CHARTS[title][name], "points": drawn, "end": places[-1]}
        )
    return {
        "title": title,
        "low": f"{low:.3g}",
        "high": f"{high:.3g}",
        "steps": f"{last:,.0f} {unit}",
        "curves": curves,
    }

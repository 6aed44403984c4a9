"""A run as a few lines and small charts, for notebooks: inline SVG, which needs no script and no network."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import isfinite
from typing import Any

from quorate.runs.report.line_chart import draw_lines
from quorate.runs.report.markup import render

_CHARTS = (("train_loss", "test_loss"), ("accuracy",))


def sketch(lines: Sequence[str], metrics: Sequence[Mapping[str, Any]], unit: str = "steps") -> str:
    """Return HTML for a notebook: lines of text, and small charts of the losses and the accuracy by step."""
    charts = []
    for names in _CHARTS:
        curves = {name.replace("_", " "): points for name in names if (points := _points(name, metrics))}
        if any(len(points) > 1 for points in curves.values()):
            ends = [f"{name} from {points[0][1]:.3g} to {points[-1][1]:.3g}" for name, points in curves.items()]
            charts.append(draw_lines(curves, unit, ", ".join(ends), size=(255, 110), legend=True))
    return render("runs/report/templates/sketch.html", lines=lines, charts=charts)


def _points(name: str, metrics: Sequence[Mapping[str, Any]]) -> list[tuple[float, float]]:
    """Return the (step, value) pairs of a metric's finite values."""
    found = [(float(line["step"]), line.get(name)) for line in metrics]
    return [(step, float(value)) for step, value in found if isinstance(value, int | float) and isfinite(value)]

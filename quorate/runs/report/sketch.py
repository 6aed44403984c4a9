"""A run as a few lines and a small chart, for notebooks: inline SVG, which needs no script and no network."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import isfinite
from typing import Any

from quorate.runs.report.markup import render

_WIDTH, _HEIGHT, _MARGIN = 480, 160, 28
_CURVES = (("accuracy", "#1f77b4"), ("test_loss", "#d62728"))


def sketch(lines: Sequence[str], metrics: Sequence[Mapping[str, Any]]) -> str:
    """Return HTML: lines of text, and each measure on the test data against the steps, scaled to its own range."""
    curves = [(color, *_curve(name, points)) for name, color in _CURVES if len(points := _points(name, metrics)) > 1]
    size = {"width": _WIDTH, "height": _HEIGHT, "margin": _MARGIN}
    return render("runs/report/templates/sketch.html", lines=lines, curves=curves, **size)


def _points(name: str, metrics: Sequence[Mapping[str, Any]]) -> list[tuple[float, float]]:
    found = [(float(line["step"]), line.get(name)) for line in metrics]
    return [(step, float(value)) for step, value in found if isinstance(value, int | float) and isfinite(value)]


def _curve(name: str, points: Sequence[tuple[float, float]]) -> tuple[str, str]:
    """Return the label of a curve, and its points in SVG coordinates."""
    last, values = points[-1][0] or 1.0, [value for _, value in points]
    low, high = min(values), max(values)
    wide, tall = _WIDTH - 2 * _MARGIN, _HEIGHT - 2 * _MARGIN
    places = " ".join(
        f"{_MARGIN + wide * step / last:.1f},{_MARGIN + tall * (1 - (value - low) / ((high - low) or 1.0)):.1f}"
        for step, value in points
    )
    label = f"{name.replace('_', ' ')} {values[-1]:.4g} (from {low:.4g} to {high:.4g}), {last:g} steps"
    return label, places

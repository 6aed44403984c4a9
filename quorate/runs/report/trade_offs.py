"""Plots the accuracy of compared runs against their cost: bytes, a client's computation, and leakage."""

from __future__ import annotations

import html
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from quorate.core import units
from quorate.runs.report.figures import COLOURS, Picture, empty_figure
from quorate.runs.report.machine_costs import cost
from quorate.runs.report.run_record import RunRecord

TITLE = "Accuracy against cost"


class Finding(Protocol):
    """An external finding about a run, such as `quorate.analyses.leakage_report.Leakage`, that a report can show."""

    def tables(self, records: Sequence[RunRecord], found: Sequence[Any]) -> Iterable[tuple[Any, ...]]:
        """Return tables on the findings about all runs: title and headings (HTML), rows, explanation, kind of marks."""

    def axes(self, found: Sequence[Any]) -> Iterable[tuple[str, Sequence[float | None]]]:
        """Return titles and values, one for each run, to draw the accuracy against."""


@dataclass(frozen=True)
class _Axis:
    """A horizontal axis: its title, a value for each run, None where it is unknown, and their unit."""

    title: str
    values: Sequence[float | None]
    worth: float = 1.0


def trade_offs(records: Sequence[RunRecord], names: Sequence[str], found: Sequence[Finding] = ()) -> Picture | None:
    """Plot each run's accuracy against each cost; None unless at least two runs have an accuracy and a cost.

    Args:
        found: the leakage findings of the runs, if they were audited.
    """
    accuracies = [record.result.accuracy if record.finished else None for record in records]
    axes = [axis for axis in _cost_axes(records, found) if _count_known_pairs(axis.values, accuracies) > 1]
    if not axes:
        return None
    figure = empty_figure(height=340)
    figure.set_subplots(rows=1, cols=len(axes), shared_yaxes=True, horizontal_spacing=0.03)
    for column, axis in enumerate(axes, start=1):
        for i, (accuracy, value) in enumerate(zip(accuracies, axis.values, strict=True)):
            label = html.escape(names[i], quote=False)
            x = None if value is None else value / axis.worth
            figure.add_scatter(
                x=[x], y=[accuracy], mode="markers", name=label, legendgroup=label,
                showlegend=column == 1, marker={"color": COLOURS[i % len(COLOURS)], "size": 12},
                hovertemplate=f"{label}<br>%{{y:.4f}} at %{{x:.4g}}<extra></extra>", row=1, col=column,
            )  # fmt: skip
        figure.update_xaxes(title_text=axis.title, rangemode="tozero", row=1, col=column)
    figure.update_yaxes(title_text="accuracy", row=1, col=1)
    reading = "A point per run. Higher is more accurate, further left is cheaper, or reveals less."
    return Picture(TITLE, figure, reading)


def _count_known_pairs(values: Sequence[float | None], others: Sequence[float | None]) -> int:
    """Count the positions at which both sequences have a value other than None."""
    return sum(None not in pair for pair in zip(values, others, strict=True))


def _cost_axes(records: Sequence[RunRecord], found: Sequence[Finding]) -> list[_Axis]:
    """Return the plot's cost axes: bytes sent, samples computed per client, and any leakage measures."""
    sent = [record.result.bytes for record in records]
    computed = [cost(record, "worker", "samples") for record in records]
    size = units.unit_of_bytes(max((each or 0.0 for each in sent), default=0.0))
    axes = [
        _Axis(f"bytes sent by all ({size.sign})", sent, size.worth),
        _Axis("samples that a client computes", computed),
    ]
    for title, values in found[0].axes(found) if found else ():
        axes.append(_Axis(title, values))
    return axes

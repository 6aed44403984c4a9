"""The HTML report of an experiment: the headline, confidence intervals, differences and learning curves."""

from __future__ import annotations

import html
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from math import isfinite
from pathlib import Path
from typing import Any

from markupsafe import Markup

from quorate.analyses.experiments.conclusions import describe_reuse, headline, notes, summarize
from quorate.analyses.experiments.experiment import Experiment, Row
from quorate.analyses.experiments.statistics import Interval
from quorate.analyses.experiments.tables import PERCENT, build_table_cells, difference_label, mark_verdict
from quorate.analyses.experiments.variants import format_value
from quorate.core import units
from quorate.runs.report.figures import COLOURS, Picture, empty_figure
from quorate.runs.report.figures import curves as learning_curves
from quorate.runs.report.markup import NOTEBOOK, Styled, macros
from quorate.runs.report.page import render_page, write_text_file
from quorate.runs.report.run_record import load
from quorate.runs.report.table import Cell

_CURVES = len(COLOURS)  # variants with a learning curve, at most
_LOG = 10.0  # between the largest and the smallest value of a logarithmic axis


def write(found: Experiment, title: str, to: Path) -> Path:
    """Write the experiment's HTML report, and return its path.

    Raises:
        QuorateError: if it can't be written.
    """
    seeds = found.seeds
    trained = f"Each was trained {seeds} times, with different random seeds." if seeds > 1 else "Each was trained once."
    heads, rows = build_table_cells(found)
    content: list[Picture | Markup] = [
        each for each in (plot_intervals(found), *plot_by_setting(found)) if each.figure is not None
    ]
    lines = [*notes(found), *describe_reuse(found), *([_READING] if seeds > 1 else []), _OF_COSTS]
    content.append(macros().table_section("Results", heads, _highlight_best_cells(rows), lines, "plain"))
    if found.differences:
        heads = ["", "mean difference", difference_label(found), "verdict", "seeds to decide"]
        lines = [_OF_DIFFERENCES, *([_OF_FAMILY] if len(found.differences) > 1 else []), _OF_SEEDS]
        section = f"Differences from {found.ranking[0].name}"
        content.append(macros().table_section(section, heads, _difference_rows(found), lines, "plain"))
    drawn = plot_curves(found)
    content += [drawn] if drawn.figure is not None else []
    first, *more = summarize(found)
    summary = [macros().section("Verdict", macros().bullets(more))] if more else []
    return write_text_file(render_page(title, lead=f"{first} {trained}", content=[*summary, *content]), to)


def render_notebook_html(found: Experiment) -> str:
    """Return headline and results as HTML, for a notebook."""
    heads, rows = build_table_cells(found)
    return str(macros(NOTEBOOK).table(headline(found), heads, rows, [*notes(found), *describe_reuse(found)]))


_READING = (
    f"The {PERCENT} of each variant shows where its mean would lie after very many runs with different random seeds. It"
    " is Student's t interval, whose level is exact for normally distributed results and lower for skewed ones. Each"
    " seed also partitions the data differently, unless the recipe sets a seed in [partition]."
)
_OF_COSTS = "Clock and sent: the mean time of a run on its simulated machines, and the bytes that all workers sent."
_OF_DIFFERENCES = (
    "Variants are compared seed by seed. If an interval contains 0, luck alone can explain the difference; the interval"
    " then shows how large the true difference may be."
)
_OF_FAMILY = (
    "The level is that of all pairs of variants together, so each single interval is wider. That keeps the verdicts"
    " valid although the best variant was picked from the same results."
)
_OF_SEEDS = (
    "Seeds to decide: the number that shows the difference in four of five experiments, if the true means and"
    " variances are the observed ones. From few seeds, this is a rough estimate."
)


def _escape(text: str) -> str:
    """Escape a label for Plotly, which interprets some tags."""
    return html.escape(text, quote=False)


def _highlight_best_cells(rows: Iterable[Sequence[Cell]]) -> list[list[str | Styled]]:
    return [[Styled(cell.text, "best") if cell.best else cell.text for cell in row] for row in rows]


def _difference_rows(found: Experiment) -> list[list[str]]:
    """Return a row for the difference of each variant from the best one."""
    best, *others = found.ranking
    rows = []
    for row in others:
        if (difference := found.against(row.name, best.name)) is not None:
            own, needed = difference.interval, found.seeds_needed(row.name)
            mean, low, high = (found.measure.format_signed(value) for value in (own.mean, own.low, own.high))
            seeds = f"about {needed}" if needed else units.NOTHING if found.beaten_by(row.name) else "out of reach"
            rows.append([row.name, mean, f"{low} to {high}", mark_verdict(found, row), seeds])
    return rows


def plot_intervals(found: Experiment) -> Picture:
    """Draw the mean of each variant with its interval, and each run as a point."""
    title = f"{found.measure.title[:1].upper()}{found.measure.title[1:]}"
    rows = [row for row in reversed(found.ranking) if row.name in found.intervals]
    if not rows:
        return Picture(title, None, "No variant has results for all of its runs.")
    unit = _axis_unit(found)
    figure, names = empty_figure(height=100 + 40 * len(rows)), [_escape(row.name) for row in rows]
    runs = [(name, value) for name, row in zip(names, rows, strict=True) for value in found.values[row.name].values()]
    figure.add_scatter(
        x=[value / unit.worth for _, value in runs], y=[name for name, _ in runs], mode="markers", name="runs",
        marker={"color": COLOURS[1], "size": 7, "opacity": 0.5}, hovertemplate="%{y}<br>%{x:.5g}<extra></extra>",
    )  # fmt: skip
    own = [found.intervals[row.name] for row in rows]
    figure.add_scatter(
        x=[each.mean / unit.worth for each in own], y=names, mode="markers",
        name=f"mean, {PERCENT}" if found.seeds > 1 else "mean",
        marker={"color": COLOURS[0], "size": 11}, error_x=_error_bars(own, unit.worth) | {"thickness": 2.5},
        hovertemplate="%{y}<br>mean %{x:.5g}<extra></extra>",
    )  # fmt: skip
    figure.update_xaxes(title_text=found.measure.title + (f" ({unit.sign})" if unit.sign else ""))
    figure.update_yaxes(automargin=True)
    side = "right" if found.measure.rises else "left"
    reading = f"Further to the {side} is better. Each small point is a run."
    return Picture(title, figure, reading, wide=False)


def _axis_unit(found: Experiment) -> units.Unit:
    """Choose the time or byte unit that suits the largest mean; other metrics get no unit."""
    largest = max(each.mean for each in found.intervals.values())
    if found.measure.target is not None or found.measure.name == "clock_seconds":
        return units.unit_of_seconds(largest)
    return units.unit_of_bytes(largest) if found.measure.name == "bytes" else units.Unit("", 1.0)


def _error_bars(own: Sequence[Interval], worth: float) -> dict[str, Any]:
    """Return Plotly error bars for the intervals, divided by the unit size `worth`; infinite bounds get no bar."""
    above = [(each.high - each.mean) / worth if isfinite(each.high) else 0.0 for each in own]
    below = [(each.mean - each.low) / worth if isfinite(each.low) else 0.0 for each in own]
    return {"type": "data", "symmetric": False, "array": above, "arrayminus": below}


def plot_by_setting(found: Experiment) -> Iterator[Picture]:
    """Plot the metric against each swept numeric setting, with a line for each combination of the other settings."""
    settings = [row.variant.settings for row in found.rows if row.name in found.intervals]
    for key in settings[0] if settings else ():
        values = sorted({each[key] for each in settings if _is_number(each.get(key))})
        if len(values) < 2 or len(values) < len({str(each.get(key)) for each in settings}):
            continue
        figure, unit = empty_figure(height=380), _axis_unit(found)
        for number, (name, rows) in enumerate(_group_by_other_settings(found, key).items()):
            rows.sort(key=lambda row: row.variant.settings[key])
            own = [found.intervals[row.name] for row in rows]
            figure.add_scatter(
                x=[row.variant.settings[key] for row in rows], y=[each.mean / unit.worth for each in own],
                error_y=_error_bars(own, unit.worth), mode="lines+markers", name=_escape(name) or found.measure.title,
                line_color=COLOURS[number % len(COLOURS)], hovertemplate="%{x}: %{y:.5g}",
            )  # fmt: skip
        is_wide = values[0] > 0 and values[-1] / values[0] >= _LOG
        figure.update_xaxes(title_text=key, type="log" if is_wide else "linear", tickvals=values)
        figure.update_yaxes(title_text=found.measure.title + (f" ({unit.sign})" if unit.sign else ""))
        reading = f"Means over the seeds; bars are {PERCENT}s." if found.seeds > 1 else "Each point is a single run."
        yield Picture(f"By {key}", figure, reading, wide=False)


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool)


def _group_by_other_settings(found: Experiment, key: str) -> dict[str, list[Row]]:
    """Group the rows by the values of all varied settings except `key`."""
    lines = dict[str, list[Row]]()
    for row in found.rows:
        if row.name in found.intervals:
            others = {name: value for name, value in row.variant.settings.items() if name != key}
            varied = [
                name for name in others if len({format_value(each.variant.settings[name]) for each in found.rows}) > 1
            ]
            lines.setdefault(", ".join(f"{name}={format_value(others[name])}" for name in varied), []).append(row)
    return lines


def plot_curves(found: Experiment) -> Picture:
    """Plot each variant's learning curve as a line with a band over its seeds."""
    shown = [row for row in found.ranking if not row.failures][:_CURVES]
    runs = [(row.name, load(outcome.folder)) for row in shown for outcome in row.outcomes.values()]
    picture = learning_curves([record for _, record in runs], [name for name, _ in runs])
    left = len(found.ranking) - len(shown)
    return replace(picture, reading=f"{picture.reading} {left} others are left out.") if left else picture

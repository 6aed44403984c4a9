"""ROC curves, calibration plots and Kaplan-Meier curves."""

from __future__ import annotations

import textwrap
from collections import Counter
from collections.abc import Sequence

from quorate.runs.report.figures import COLOURS
from quorate.runs.report.study.drawing import BLUE, FAINT, LINE, Axis, Chart, Drawing, Point, build_linear_axis
from quorate.runs.report.study.forest import join_interval
from quorate.runs.report.study.measures import find_measure
from quorate.runs.report.study.numbers import WITHHELD, format_estimate, format_percent
from quorate.runs.report.study.tables import Row, Table, group_notes
from quorate.statistics.results import Performance, Study, SurvivalCurve

_SHARES = build_linear_axis([0.0, 1.0], percent=True)
_SQUARE = (64, 12, 314, 262)  # left, top, right and bottom of a chart that takes half a page
_CURVES = 6  # in one figure
_WITH_BANDS = 3  # curves; more bands hide each other
_DASHES = ("", "7 3", "2 2", "9 3 2 3", "4 4", "12 3")  # tell curves apart without colours
_TIMES = 8  # at which the numbers at risk are shown


def draw_roc(performance: Performance, design: str) -> Drawing:
    """Draw the sensitivity against 1 - specificity."""
    drawing = Drawing(f"ROC curve, {design}", "Sensitivity against 1 - specificity, over all thresholds.", 336, 308)
    chart = Chart(_SHARES, _SHARES, *_SQUARE)
    chart.draw_axes(drawing, ("1 \N{MINUS SIGN} specificity", "Sensitivity"))
    drawing.add_line([chart.place(0, 0), chart.place(1, 1)], FAINT, dashes="3 3")
    drawing.add_line((chart.place(*point) for point in sorted(performance.roc)), BLUE, 2)
    if "auc" in performance.measures:
        text = join_interval(find_measure("auc").format(performance.measures["auc"]))
        drawing.add_text(chart.right - 4, chart.bottom - 10, f"AUC {text}", "end")
    return drawing


def draw_calibration(performance: Performance, design: str, is_probability: bool) -> Drawing:
    """Draw the mean outcome of groups of rows against their mean prediction."""
    bins = sorted(performance.calibration, key=lambda each: each.predicted)
    values = [(each.predicted, each.observed.value, each.observed.lower, each.observed.upper) for each in bins]
    known = [value for each in values for value in each if value is not None]
    if is_probability:
        axis = build_linear_axis([0.0, min(max([0.01, *known]), 1.0)], percent=True)
        titles = ("Predicted probability", "Observed percentage")
    else:
        axis, titles = build_linear_axis(known), ("Mean prediction", "Mean outcome")
    drawing = Drawing(f"Calibration, {design}", f"{titles[1]} against {titles[0].lower()}.", 336, 308)
    chart = Chart(axis, axis, *_SQUARE)
    chart.draw_axes(drawing, titles)
    drawing.add_line([chart.place(axis.low, axis.low), chart.place(axis.high, axis.high)], FAINT, dashes="3 3")
    drawing.add_line((chart.place(each.predicted, each.observed.value) for each in bins), BLUE)
    for each in bins:
        if each.observed.lower is not None and each.observed.upper is not None:
            ends = (each.observed.lower, each.observed.upper)
            drawing.add_line((chart.place(each.predicted, end) for end in ends), BLUE, 1.5)
        drawing.add_square(*chart.place(each.predicted, each.observed.value), half=3)
    return drawing


def draw_survival(study: Study) -> list[Drawing]:
    """Draw the Kaplan-Meier curves with their numbers at risk, a few in each figure."""
    curves = _choose_curves(study)
    groups = [curves[i : i + _CURVES] for i in range(0, len(curves), _CURVES)]
    time = study.time or "Time"
    time += f" ({study.units[time]})" if time in study.units else ""
    return [
        _draw_curves(group, _choose_times(curves), time, f"Kaplan-Meier curves{f' {number}' * (len(groups) > 1)}")
        for number, group in enumerate(groups, start=1)
    ]


def build_survival_tables(study: Study) -> list[Table]:
    """Build tables of the survival estimates at the times at which the figures show the numbers at risk."""
    curves = _choose_curves(study)
    if not curves:
        return []
    times = {time: text for time, text in _choose_times(curves).ticks.items() if time > 0}
    rows = []
    for curve in curves:
        found = dict(zip(curve.times, curve.survival, strict=False))
        cells = [format_estimate(found[time], format_percent) if time in found else (WITHHELD, "") for time in times]
        rows.append(Row((curve.label, ""), cells))
    heads = [(text, "") for text in times.values()]
    return Table("Percentage without the event (95% CI), by time", study.time or "Time", heads, rows).split(5)


def list_survival_notes(study: Study, drawings: Sequence[Drawing]) -> list[str]:
    """Return the footnotes of the curves."""
    is_marked = any(label.text == WITHHELD for each in drawings for label in each.labels)
    notes = [f"{WITHHELD} Withheld to protect people, or beyond the end of the curve."] * is_marked
    if drawings:
        notes.append("Straight lines join the estimates at the times in `survival.csv`. Each line starts at 100%.")
    if study.survival and study.survival[0].times and study.survival[0] not in _choose_curves(study):
        notes.append("The curve of all rows is in `survival.csv`.")
    notes += [each.note for each in study.survival[:1] if each.note]
    return notes + group_notes([(each.label, each.note) for each in study.survival[1:]])


def _choose_curves(study: Study) -> list[SurvivalCurve]:
    """Return the survival curves to draw; with several groups, the overall curve has too few steps and is left out."""
    groups = [each for each in study.survival[1:] if each.times]
    return groups if len(groups) > 1 else [each for each in study.survival if each.times]


def _choose_times(curves: Sequence[SurvivalCurve]) -> Axis:
    """Return a time axis whose ticks are well-spaced times at which many curves have a known number at risk."""
    grid = sorted({0.0} | {time for curve in curves for time in curve.times})
    low = grid[0]
    high = grid[-1] if grid[-1] > low else low + 1
    pairs = (pair for curve in curves for pair in zip(curve.times, curve.at_risk, strict=False))
    known, round_times = Counter(time for time, count in pairs if count is not None), build_linear_axis(grid).ticks
    chosen = grid[:1]
    for time in sorted(grid, key=lambda time: (-known[time], time not in round_times)):
        if all(abs(time - other) >= (high - low) / _TIMES * (1 - 1e-9) for other in chosen):
            chosen.append(time)
    return Axis(low, high, {time: f"{time:,.6g}" for time in sorted(chosen)})


def _draw_curves(curves: Sequence[SurvivalCurve], axis: Axis, time: str, title: str) -> Drawing:
    """Draw Kaplan-Meier curves in one figure, with the numbers at risk below."""
    chart = Chart(axis, _SHARES, 64, 12, 630, 272)
    drawing = Drawing(title, "The percentage without the event over time, with the numbers at risk.", 660, 0)
    chart.draw_axes(drawing, (textwrap.shorten(time, 80, placeholder="..."), "Percentage without the event"))
    y = chart.bottom + 58
    drawing.add_text(8, y, "Number at risk", bold=True)
    for curve, colour, dashes in zip(curves, COLOURS, _DASHES, strict=False):
        estimates = [(each.value, each.lower, each.upper) for each in curve.survival]
        values, lower, upper = (
            _trace_curve(chart, curve.times, [each[0] if each[i] is None else each[i] for each in estimates])
            for i in range(3)
        )
        if len(curves) <= _WITH_BANDS:
            drawing.add_band([*upper, *reversed(lower)], colour)
        drawing.add_line(values, colour, 2, dashes)
        drawing.add_line([(8, y + LINE + 1), (36, y + LINE + 1)], colour, 2, dashes)
        y += 5
        for line in textwrap.wrap(curve.label, 84) or [""]:
            y += LINE
            drawing.add_text(44, y, line)
        y += LINE
        at_risk = {0.0: curve.at_start} | dict(zip(curve.times, curve.at_risk, strict=False))
        for when in axis.ticks:
            count = at_risk.get(when)
            drawing.add_text(chart.place(when, 0)[0], y, WITHHELD if count is None else f"{count:,}", "middle")
    drawing.height = y + 10
    return drawing


def _trace_curve(chart: Chart, times: Sequence[float], values: Sequence[float | None]) -> list[Point]:
    """Return the points of a curve that begins at 1. Steps would show too high a value between distant times."""
    points = [chart.place(chart.across.low, 1.0)]
    for time, value in zip(times, values, strict=False):
        if value is not None:
            points.append(chart.place(time, value))
    return points

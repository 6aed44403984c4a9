"""ROC curves, calibration plots and Kaplan-Meier curves."""

from __future__ import annotations

import textwrap
from collections import Counter
from collections.abc import Sequence
from typing import TYPE_CHECKING

from quorate.runs.report.figures import COLOURS
from quorate.runs.report.study.drawing import BLUE, LINE, Drawing
from quorate.runs.report.study.forest import find_bounds, join_interval
from quorate.runs.report.study.measures import find_measure
from quorate.runs.report.study.numbers import WITHHELD, format_estimate, format_percent
from quorate.runs.report.study.tables import Row, Table, group_notes
from quorate.runs.report.svg import FAINT, open_axes, render_svg
from quorate.statistics.results import Performance, Study, SurvivalCurve

if TYPE_CHECKING:
    from matplotlib.axes import Axes

_SQUARE = (250, 250)  # pixels of a chart that takes half a page
_CURVES = 6  # in one figure
_WITH_BANDS = 3  # curves; more bands hide each other
_DASHES = ((), (4, 1.5), (1, 1), (4.5, 1.5, 1, 1.5), (2, 2), (6, 1.5))  # tell curves apart without colours
_TIMES = 8  # at which the numbers at risk are shown


def draw_roc(performance: Performance, design: str) -> Drawing:
    """Draw the sensitivity against 1 - specificity."""
    title = f"ROC curve, {design}"
    with open_axes(*_SQUARE) as axes:
        axes.set(xlim=(0, 1), ylim=(0, 1), xlabel="1 \N{MINUS SIGN} specificity", ylabel="Sensitivity")
        _prepare_square(axes, percent=True)
        axes.plot(*zip(*sorted(performance.roc), strict=True), color=BLUE, linewidth=2, clip_on=False)
        if "auc" in performance.measures:
            text = join_interval(find_measure("auc").format(performance.measures["auc"]))
            axes.text(0.98, 0.04, f"AUC {text}", ha="right")
        svg = render_svg(axes, title, "Sensitivity against 1 - specificity, over all thresholds.")
    return Drawing(title, svg, "ROC curve of all sites together. The dashed line is chance.")


def draw_calibration(performance: Performance, design: str, is_probability: bool) -> Drawing:
    """Draw the mean outcome of groups of rows against their mean prediction."""
    title = f"Calibration, {design}"
    bins = sorted(performance.calibration, key=lambda each: each.predicted)
    across, up = "Mean prediction", "Mean outcome"
    if is_probability:
        across, up = "Predicted probability", "Observed percentage"
    with open_axes(*_SQUARE) as axes:
        predicted = [each.predicted for each in bins]
        observed = [each.observed.value for each in bins]
        axes.plot(predicted, observed, "s-", color=BLUE, linewidth=1, markersize=5, clip_on=False)
        for each in bins:
            if each.observed.lower is not None and each.observed.upper is not None:
                axes.plot([each.predicted] * 2, [each.observed.lower, each.observed.upper], color=BLUE)
        ends = (*axes.get_xlim(), *axes.get_ylim())
        limits = (min(ends), max(ends))
        if is_probability and all(0 <= each <= 1 for each in predicted):
            limits = (0, min(max(0.01, *ends), 1))
        axes.set(xlim=limits, ylim=limits, xlabel=across, ylabel=up)
        _prepare_square(axes, percent=is_probability)
        svg = render_svg(axes, title, f"{up} against {across.lower()}.")
    caption = "Calibration in groups of similar predictions, with 95% confidence intervals. The dashed line is ideal."
    return Drawing(title, svg, caption)


def _prepare_square(axes: Axes, percent: bool) -> None:
    """Draw the grid and the dashed diagonal, and give both axes the same ticks."""
    from matplotlib import ticker

    axes.grid(axis="y")
    axes.plot([0, 1], [0, 1], transform=axes.transAxes, color=FAINT, linewidth=1, dashes=(3, 3), zorder=1)
    axes.locator_params(nbins=5, steps=(1, 2, 5, 10))
    if percent:
        axes.xaxis.set_major_formatter(ticker.PercentFormatter(1))
        axes.yaxis.set_major_formatter(ticker.PercentFormatter(1))


def draw_survival(study: Study) -> list[Drawing]:
    """Draw the Kaplan-Meier curves with their numbers at risk, a few in each figure."""
    curves = _choose_curves(study)
    groups = [curves[i : i + _CURVES] for i in range(0, len(curves), _CURVES)]
    time = study.time or "Time"
    time += f" ({study.units[time]})" if time in study.units else ""
    times = _choose_times(curves)
    end = max((each for curve in curves for each in curve.times), default=0.0)
    return [
        _draw_curves(group, times, end, time, f"Kaplan-Meier curves{f' {number}' * (len(groups) > 1)}")
        for number, group in enumerate(groups, start=1)
    ]


def build_survival_tables(study: Study) -> list[Table]:
    """Build tables of the survival estimates at the times at which the figures show the numbers at risk."""
    curves = _choose_curves(study)
    if not curves:
        return []
    times = [time for time in _choose_times(curves) if time > 0]
    rows = []
    for curve in curves:
        found = dict(zip(curve.times, curve.survival, strict=False))
        cells = [format_estimate(found[time], format_percent) if time in found else (WITHHELD, "") for time in times]
        rows.append(Row((curve.label, ""), cells))
    heads = [(f"{time:,.6g}", "") for time in times]
    return Table("Percentage without the event (95% CI), by time", study.time or "Time", heads, rows).split(5)


def list_survival_notes(study: Study) -> list[str]:
    """Return the footnotes of the curves."""
    curves = _choose_curves(study)
    times = _choose_times(curves)
    is_marked = any(WITHHELD in _format_at_risk(curve, times) for curve in curves)
    notes = [f"{WITHHELD} Withheld to protect people, or beyond the end of the curve."] * is_marked
    if curves:
        notes.append("Straight lines join the estimates at the times in `survival.csv`. Each line starts at 100%.")
    if study.survival and study.survival[0].times and study.survival[0] not in curves:
        notes.append("The curve of all rows is in `survival.csv`.")
    notes += [each.note for each in study.survival[:1] if each.note]
    return notes + group_notes([(each.label, each.note) for each in study.survival[1:]])


def _choose_curves(study: Study) -> list[SurvivalCurve]:
    """Return the survival curves to draw; with several groups, the overall curve has too few steps and is left out."""
    groups = [each for each in study.survival[1:] if each.times]
    return groups if len(groups) > 1 else [each for each in study.survival if each.times]


def _choose_times(curves: Sequence[SurvivalCurve]) -> list[float]:
    """Return well-spaced times at which many curves have a known number at risk, preferring round numbers."""
    from matplotlib import ticker

    grid = sorted({0.0} | {time for curve in curves for time in curve.times})
    pairs = (pair for curve in curves for pair in zip(curve.times, curve.at_risk, strict=False))
    known = Counter(time for time, count in pairs if count is not None)
    round_times = set(ticker.MaxNLocator(5, steps=(1, 2, 5, 10)).tick_values(grid[0], grid[-1]))
    distance = (grid[-1] - grid[0]) / _TIMES * (1 - 1e-9)
    chosen = grid[:1]
    for time in sorted(grid[1:], key=lambda time: (-known[time], time not in round_times)):
        if all(abs(time - other) >= distance for other in chosen):
            chosen.append(time)
    return sorted(chosen)


def _format_at_risk(curve: SurvivalCurve, times: Sequence[float]) -> list[str]:
    """Return a curve's numbers at risk at the times, with a mark for each that is unknown."""
    at_risk = {0.0: curve.at_start} | dict(zip(curve.times, curve.at_risk, strict=False))
    return [WITHHELD if count is None else f"{count:,}" for count in map(at_risk.get, times)]


def _draw_curves(curves: Sequence[SurvivalCurve], times: Sequence[float], end: float, time: str, title: str) -> Drawing:
    """Draw Kaplan-Meier curves in one figure up to the time `end`, with the numbers at risk below."""
    from matplotlib import ticker, transforms

    has_intervals = any(each.lower is not None for curve in curves for each in curve.survival)
    has_bands = has_intervals and len(curves) <= _WITH_BANDS
    with open_axes(566, 260) as axes:
        axes.set_xticks(times, [f"{each:,.6g}" for each in times])
        axes.set(xlim=(times[0], end if end > times[0] else end + 1), ylim=(0, 1))
        axes.set(xlabel=textwrap.shorten(time, 80, placeholder="..."), ylabel="Percentage without the event")
        axes.yaxis.set_major_formatter(ticker.PercentFormatter(1))
        axes.grid(axis="y")
        # Offsets in pixels from the lower left corner of the axes. Any transform works, although the stub names fewer.
        pixels = transforms.ScaledTranslation(0, 0, axes.transAxes)  # type: ignore[arg-type]
        y = -58
        axes.text(-50, y, "Number at risk", weight="bold", transform=pixels)
        for curve, colour, dashes in zip(curves, COLOURS, _DASHES, strict=False):
            when, values, lower, upper = zip((times[0], 1.0, 1.0, 1.0), *_list_points(curve), strict=True)
            if has_bands:
                axes.fill_between(when, lower, upper, color=colour, alpha=0.16, linewidth=0)
            # Steps would show too high a value between distant times.
            axes.plot(when, values, color=colour, linewidth=2, dashes=dashes, clip_on=False)
            y -= 5
            axes.plot(
                [-50, -22], [y - 11] * 2, color=colour, linewidth=2, dashes=dashes, clip_on=False, transform=pixels
            )
            for line in textwrap.wrap(curve.label, 84) or [""]:
                y -= LINE
                axes.text(-14, y, line, transform=pixels)
            y -= LINE
            for each, text in zip(times, _format_at_risk(curve, times), strict=True):
                axes.annotate(text, (each, 0), (0, y), textcoords="offset points", ha="center", annotation_clip=False)
        svg = render_svg(axes, title, "The percentage without the event over time, with the numbers at risk.")
    caption = "Estimates at the times of the agreed grid." + " Shaded: 95% confidence intervals." * has_bands
    return Drawing(title, svg, caption)


def _list_points(curve: SurvivalCurve) -> list[tuple[float, float, float, float]]:
    """Return each time of a curve with its estimate and the bounds of the interval."""
    return [(time, each.value, *find_bounds(each)) for time, each in zip(curve.times, curve.survival, strict=False)]

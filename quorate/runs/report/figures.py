"""The figures of a run: learning curves, and what each worker did, when, and with whom it communicated.

Each metric is drawn against steps, time and traffic: what is best per step is often not best per second or per byte. At
most `SHOWN` workers are drawn individually, evenly spread over the ranks and always including the first and the last;
the traffic matrix sums neighbouring ranks into at most `CELLS` rows.
"""

from __future__ import annotations

import html
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import plotly.graph_objects as go

from quorate.core.units import Unit, count, plain, seconds, unit_of_bytes, unit_of_seconds
from quorate.runs.report.lines import LABELS, POINTS, band, band_traces, label_ends, label_margin
from quorate.runs.report.run_record import KINDS, Floats, RunRecord, Trace

# Distinct for colour-blind readers. Source: Okabe and Ito, "Color universal design", 2008, and four more.
COLOURS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9", "#7b4ea3", "#8c6d31", "#555b66", "#b2182b")


@dataclass(frozen=True)
class Picture:
    """One figure of the report.

    Args:
        title: the title, as plain text.
        figure: the plotly figure; None if there is nothing to draw.
        reading: the caption, as plain text: how to read the figure, or why there is none.
        wide: whether the figure takes the whole width of the page.
        numbers: the figure's data as a table of headings and rows, for readers who can't see it; () if there is none.
    """

    title: str
    figure: go.Figure | None
    reading: str
    wide: bool = True
    numbers: Sequence[Sequence[str]] = ()


def empty_figure(height: int) -> go.Figure:
    """Return an empty figure in the report's style; its width follows the page, `height` is in pixels."""
    grid: dict[str, object] = {
        "gridcolor": "#e8eaee",
        "zerolinecolor": "#d4d8de",
        "linecolor": "#9aa1ab",
        "ticks": "outside",
    }
    grid |= {"tickcolor": "#9aa1ab", "showline": True}
    return go.Figure(
        layout={
            "template": {"layout": {"xaxis": grid, "yaxis": grid}},
            "height": height,
            "autosize": True,
            "font": {
                "family": "system-ui, -apple-system, Segoe UI, Roboto, sans-serif",
                "size": 12,
                "color": "#30363f",
            },
            "margin": {"l": 64, "r": 16, "t": 44, "b": 48},
            "paper_bgcolor": "#ffffff",
            "plot_bgcolor": "#ffffff",
            "legend": {"orientation": "h", "x": 0, "xanchor": "left", "y": 1.0, "yanchor": "bottom", "yref": "paper"},
            "hoverlabel": {"namelength": -1},
        }
    )


# Learning curves

OTHERS = 4  # at most so many metrics besides accuracy and loss
ONE = Unit("", 1.0)


@dataclass(frozen=True)
class Cost:
    """A horizontal axis: its key in `metrics.jsonl`, its title, and a function that picks its unit for a range."""

    key: str
    title: str
    unit: Callable[[float], Unit]


COSTS = (
    Cost("step", "steps", lambda largest: ONE),
    Cost("clock_seconds", "clock", unit_of_seconds),
    Cost("bytes", "bytes sent", unit_of_bytes),
)


@dataclass(frozen=True)
class Curve:
    """A metric of one run: its key in `metrics.jsonl`, and how it is drawn."""

    key: str
    title: str
    dotted: bool = False


def curves(records: Sequence[RunRecord], names: Sequence[str]) -> Picture:
    """Draw accuracy, loss and other metrics of all runs: a row per metric, and a column each for steps, time and bytes.

    Args:
        names: the names of the runs; runs with the same name, such as several seeds, are drawn as one band.
    """
    title = "Learning curves"
    rows, rounds = _choose_chart_rows(records), all(record.federated for record in records)
    if not rows:
        return Picture(title, None, "There is nothing to draw yet: no step was recorded.")
    methods = {name: [each for each, its in zip(records, names, strict=True) if its == name] for name in names}
    figure = empty_figure(height=MARGINS + HEIGHT * len(rows))
    figure.set_subplots(rows=len(rows), cols=len(COSTS), shared_yaxes=True, horizontal_spacing=0.03)
    for column, cost in enumerate(COSTS, start=1):
        largest = max((point[cost.key] for record in records for point in record.metrics), default=0.0)
        unit = cost.unit(largest)
        for row, (name, parts) in enumerate(rows.items(), start=1):
            lines = list(_chart_traces(methods, parts, rows, cost, unit.worth)) + _baseline_line(
                records, name, largest / unit.worth
            )
            for line in lines:
                shown = line.hoverinfo != "skip" and column == 1 and not _is_in_legend(figure, line.name)
                figure.add_trace(line.update(showlegend=shown), row=row, col=column)
            signs = f" ({unit.sign})" if unit.sign else ""
            named = "rounds" if cost.key == "step" and rounds else cost.title
            figure.update_xaxes(title_text=named + signs, rangemode="tozero", row=row, col=column)
    for row, name in enumerate(rows, start=1):
        figure.update_yaxes(title_text=html.escape(name, quote=False), row=row, col=1)
        if name == "loss" and _spans_magnitudes(records):
            figure.update_yaxes(type="log", dtick=1, minor={"dtick": "D1", "ticks": "outside"}, row=row)
    _label_lines(figure, len(rows))
    return Picture(title, figure, _curves_caption(records, methods), numbers=_curves_as_table(methods, rows, rounds))


HEIGHT, MARGINS = 250, 70
"""The height of one row of charts, and the total margin above and below all rows, in pixels."""
_MAGNITUDES = 20.0  # ratio of losses from which on their axis is logarithmic


def _chart_traces(
    methods: Mapping[str, Sequence[RunRecord]],
    parts: Sequence[Curve],
    rows: Mapping[str, Sequence[Curve]],
    cost: Cost,
    worth: float,
) -> Iterator[go.Scatter]:
    """Yield the lines of a chart, and the areas of bands."""
    single = len(methods) == 1
    for i, (name, runs) in enumerate(methods.items()):
        for part in parts:
            found = [(x / worth, y) for x, y in (metric_curve(run, part.key, cost.key) for run in runs) if len(x)]
            if found:
                label = part.title if single else name
                colour = COLOURS[(_colour_index(part, rows) if single else i) % len(COLOURS)]
                for line in band_traces(band(found), colour, part.dotted):
                    yield line.update(name=html.escape(label, quote=False), legendgroup=label)


def _baseline_line(records: Sequence[RunRecord], row: str, end: float) -> list[go.Scatter]:
    """Return a line for the constant baseline, if it is the same for all runs.

    The result is [] unless `row` is the diagnosed metric.
    """
    found = [record.facts.get("diagnosis") for record in records]
    known = [each for each in found if isinstance(each, dict) and isinstance(each.get("values"), dict)]
    values = {each["values"].get("a constant guess") for each in known if row in str(each.get("measure"))}
    value = values.pop() if len(values) == 1 and len(known) == len(records) else None
    if not isinstance(value, int | float) or not math.isfinite(value):
        return []
    line = {"color": "#8a919b", "width": 1.2, "dash": "dash"}
    return [go.Scatter(x=[0, end], y=[value, value], mode="lines", name=GUESS, legendgroup=GUESS, line=line)]


GUESS = "constant baseline"


def _spans_magnitudes(records: Sequence[RunRecord]) -> bool:
    """Return whether the losses span more than a factor of 20, so that their axis should be logarithmic."""
    values = [point[key] for record in records for point in record.metrics for key in LOSSES if key in point]
    finite = [value for value in values if math.isfinite(value)]
    return bool(finite) and min(finite) > 0 and max(finite) > _MAGNITUDES * min(finite)


LOSSES = ("train_loss", "test_loss")


def _label_lines(figure: go.Figure, rows: int) -> None:
    """Name the lines where they end, or in a legend if there are many."""
    names = list(dict.fromkeys(line.name for line in figure.data))
    figure.update_layout(hovermode="closest", showlegend=len(names) > LABELS)
    if len(names) <= LABELS:
        figure.update_layout(margin_r=label_margin(names))
        for row in range(1, rows + 1):
            label_ends(figure, row, len(COSTS), HEIGHT * 0.7)


def _curves_as_table(
    methods: Mapping[str, Sequence[RunRecord]], rows: Mapping[str, Sequence[Curve]], rounds: bool
) -> list[list[str]]:
    """Return the curves as a table: for one run, its values at some steps; for several, their final values."""
    parts = [part for each in rows.values() for part in each]
    if sum(map(len, methods.values())) > 1:
        heads = ["run", *(part.title for part in parts)]
        return [
            heads,
            *([name, *(_format_final_value(runs, part.key) for part in parts)] for name, runs in methods.items()),
        ]
    (record,) = next(iter(methods.values()))
    evaluated = [point for point in record.metrics if "test_loss" in point or "accuracy" in point] or record.metrics
    chosen = [evaluated[i] for i in sorted({*np.linspace(0, len(evaluated) - 1, ROWS).round().astype(int).tolist()})]
    heads = ["round" if rounds else "step", *(part.title for part in parts)]
    return [heads, *([count(point["step"]), *(plain(point.get(part.key)) for part in parts)] for point in chosen)]


ROWS = 12
"""The largest number of rows in the table of a learning curve."""


def _format_final_value(runs: Sequence[RunRecord], key: str) -> str:
    """Format the last value of a metric; for several runs, its mean and range."""
    found = [y[-1] for _, y in (metric_curve(run, key, "step") for run in runs) if len(y)]
    if len(found) < 2:
        return plain(found[0] if found else None)
    return f"{plain(sum(found) / len(found))} ({plain(min(found))} to {plain(max(found))})"


def _choose_chart_rows(records: Sequence[RunRecord]) -> dict[str, list[Curve]]:
    """Return the rows to draw: the title of the vertical axis, and the metrics that share it."""
    present = {key: None for record in records for point in record.metrics for key in point}
    rows = {
        "accuracy": [
            Curve("accuracy", "accuracy"),
            *([Curve(key, title, dotted=True) for key, title in DECILES] if _has_client_curves(records) else ()),
        ],
        "loss": [Curve("train_loss", "loss, training", dotted=True), Curve("test_loss", "loss, test")],
    }
    known = KNOWN | OF_FEDERATIONS if all(record.federated for record in records) else KNOWN
    varying = {key for record in records for point in record.metrics for key, value in point.items() if value}
    others = [key for key in present if key not in known and key in varying][:OTHERS]
    rows |= {key: [Curve(key, key)] for key in others}
    kept = {name: [part for part in parts if part.key in present] for name, parts in rows.items()}
    return {name: parts for name, parts in kept.items() if parts}


DECILES = (("clients_worst_decile", "worst decile of clients"), ("clients_best_decile", "best decile of clients"))
OF_FEDERATIONS = {"clients", "step_norm", "client_norm", "checked", "proof_tolerance"} | {
    f"{who}_{what}" for who in ("clients", "alone", "pooled") for what in ("mean", "worst_decile", "best_decile")
}
"""Metrics of federations that have their own figures or tables."""
KNOWN = {"step", "clock_seconds", "wall_seconds", "bytes", "train_loss", "test_loss", "accuracy", "ranks"}


def _has_client_curves(records: Sequence[RunRecord]) -> bool:
    """Return whether the clients' accuracies were also evaluated during a run, not only at its end."""
    return any(sum(DECILES[0][0] in point and "accuracy" in point for point in each.metrics) > 1 for each in records)


def metric_curve(record: RunRecord, key: str, cost: str) -> tuple[Floats, Floats]:
    """Return (x, y): a metric's finite values against the column `cost`, subsampled evenly if there are very many."""
    points = [(point[cost], point[key]) for point in record.metrics if key in point]
    pairs = np.array(points, dtype=np.float64).reshape(-1, 2)
    pairs = pairs[np.isfinite(pairs).all(axis=1)]
    if len(pairs) > POINTS:
        pairs = pairs[np.linspace(0, len(pairs) - 1, POINTS).round().astype(int)]
    return pairs[:, 0], pairs[:, 1]


def _colour_index(part: Curve, rows: Mapping[str, Sequence[Curve]]) -> int:
    """Return the position of a curve's key among the curves of all rows, which selects its colour."""
    return [other.key for parts in rows.values() for other in parts].index(part.key)


def _is_in_legend(figure: go.Figure, label: str) -> bool:
    return any(trace.name == label and trace.showlegend for trace in figure.data)


def _curves_caption(records: Sequence[RunRecord], methods: Mapping[str, Sequence[RunRecord]]) -> str:
    clocks = {record.virtual for record in records}
    rounds = all(record.federated for record in records)
    parts = [
        f"The same curves against three costs: {'rounds' if rounds else 'steps'}, time, and bytes sent by all"
        f" {'clients and the server' if rounds else 'workers'} together."
        " Higher is better for accuracy, lower for loss; further left is cheaper."
    ]
    if len(records) > len(methods):
        parts.append(
            "Lines are means of runs of the same name, such as several seeds; areas reach from the lowest to the"
            " highest of them."
        )
    if len(methods) > 1:
        parts.append("Each run has one colour. Dotted: loss on the training batches; solid: on the test set.")
    parts.append(
        "The clock is virtual: the time that the simulated machines and network take."
        if clocks == {True}
        else "The clock is wall time."
        if clocks == {False}
        else "The clock is virtual for simulated runs and wall time for the others, so do not compare these columns."
    )
    if not any("accuracy" in point or "test_loss" in point for record in records for point in record.metrics):
        parts.append("The run was not evaluated on the test set, so there is only the training loss.")
    if any(not np.isfinite(value) for record in records for point in record.metrics for value in point.values()):
        parts.append("Values that became infinite or not a number (the run diverged) are left out.")
    return " ".join(parts)


# The workers

SHOWN = 64
CELLS = 128
STRETCHES = 20_000  # at most about so many drawn intervals in a timeline
AT_ONCE = 24  # intervals of one worker that fit next to each other on the screen

PAINT = {"computing": "#0072b2", "sending": "#e69f00", "waiting": "#c9ced6"}


def pictures(trace: Trace, *, virtual: bool, federated: bool = False) -> list[Picture]:
    """Draw the timeline, times and traffic of a trace's workers; in a federation, the last one is the server."""
    drawn = [
        draw_timeline(trace, virtual=virtual),
        draw_worker_times(trace),
        draw_worker_traffic(trace),
        draw_traffic_matrix(trace),
    ]
    return [_relabel_as_clients(picture, trace.size - 1) for picture in drawn] if federated else drawn


def _relabel_as_clients(picture: Picture, server: int) -> Picture:
    """Return the figure with "worker" and "rank" reworded for clients, and a note on which number is the server."""
    figure, words = picture.figure, {"workers": "clients", "worker": "client", "ranks": "numbers", "rank": "number"}
    title, reading = picture.title, picture.reading.replace(f" of {count(server + 1)} workers", " of the participants")
    for word, other in words.items():
        title, reading = title.replace(word, other), reading.replace(word, other)
    if figure is not None:
        for axis in (*figure.select_xaxes(), *figure.select_yaxes()):
            if axis.title.text is not None:
                axis.title.text = axis.title.text.replace("rank", "client")
        for each in figure.data:
            if each.hovertemplate is not None:
                each.hovertemplate = each.hovertemplate.replace("rank", "client")
        reading += f" Number {server} is the server."
    return Picture(title, figure, reading, picture.wide)


def draw_timeline(trace: Trace, *, virtual: bool) -> Picture:
    """Draw one row per worker: when it computed, sent and waited."""
    title = "Timeline of the workers"
    known = np.unique(np.concatenate([rows[:, 0] for rows in trace.intervals.values()]))
    if not len(known):
        return Picture(title, None, "There is nothing to draw: the trace holds no intervals.")
    shown = known[evenly_spaced_indices(len(known))]
    end = max(float(rows[:, 2].max()) for rows in trace.intervals.values() if len(rows))
    unit = unit_of_seconds(end)
    stretches = _timeline_intervals(trace, shown, end)
    height = 26 if len(shown) <= 16 else 18 if len(shown) <= 32 else 13
    figure = empty_figure(height=height * len(shown) + 44 + 48)
    lanes = {"computing": (-0.12, 0.56), "waiting": (-0.12, 0.56), "sending": (0.3, 0.2)}
    for kind in ("waiting", "computing", "sending"):
        (offset, width), rows = lanes[kind], stretches[kind]
        drawn = [row for row in rows if len(row)]
        lines = np.concatenate(drawn) if drawn else np.empty((0, 3))
        # Start, end, gap: a single line with holes is far lighter than a shape per interval.
        x, y = (np.full((len(lines), 3), math.nan) for _ in range(2))
        x[:, :2] = lines[:, 1:] / unit.worth
        y[:, :2] = lines[:, :1] + offset
        labels = [f"rank {shown[int(i)]:.0f}: {kind} for {seconds(e - s)}" for i, s, e in lines]
        figure.add_scatter(
            x=x.ravel().astype(np.float32),
            y=y.ravel().astype(np.float32),
            mode="lines",
            name=kind,
            legendrank=KINDS.index(kind),
            line={"color": PAINT[kind], "width": max(1.5, width * height)},
            hovertext=np.array([text for label in labels for text in (label, label, "")]),  # lists are checked slowly
            hovertemplate=f"%{{hovertext}}<br>at %{{x:.4g}} {unit.sign}<extra></extra>",
        )
    ticks = [f"{rank:.0f}" for rank in shown]
    clock = "virtual time" if virtual else "wall time"
    figure.update_xaxes(
        title_text=f"{clock} ({unit.sign})", range=[0, _initial_zoom_end(trace, shown, end) / unit.worth]
    )
    figure.update_yaxes(
        title_text="rank", range=[len(shown) - 0.5, -0.5], fixedrange=True, showgrid=False, zeroline=False
    )
    figure.update_yaxes(tickmode="array", tickvals=list(range(len(shown))), ticktext=ticks, tickfont_size=10)
    figure.update_layout(hovermode="closest")
    return Picture(
        title, figure, _timeline_caption(trace, len(known), len(shown), end, _initial_zoom_end(trace, shown, end))
    )


def draw_worker_times(trace: Trace) -> Picture:
    """Draw a bar per worker: its seconds of computing, sending and waiting."""
    title = "Time of each worker: computing, sending, waiting"
    if not trace.workers:
        return Picture(title, None, "There is nothing to draw: the trace holds no workers.")
    measures = {kind: [getattr(worker, f"{kind}_seconds") for worker in trace.workers] for kind in KINDS}
    unit = unit_of_seconds(max(map(sum, zip(*measures.values(), strict=True))))
    figure = _worker_bar_chart(
        trace, {kind: (values, PAINT[kind]) for kind, values in measures.items()}, unit.worth, unit.sign
    )
    figure.update_layout(barmode="stack")
    figure.update_yaxes(title_text=f"time ({unit.sign})")
    reading = (
        "One bar per worker over the whole run. If all but a few workers wait a lot, those few are the stragglers."
        " Sending may overlap computing, so a bar can be taller than the run was long."
    )
    return Picture(title, figure, reading + _shown_note(len(trace.workers)))


def draw_worker_traffic(trace: Trace) -> Picture:
    """Draw two bars per worker: bytes sent and bytes received."""
    title = "Bytes sent and received by each worker"
    if not any(worker.sent_bytes or worker.received_bytes for worker in trace.workers):
        return Picture(title, None, "There is nothing to draw: no worker sent or received anything.")
    sent, received = ([getattr(w, f"{way}_bytes") for w in trace.workers] for way in ("sent", "received"))
    unit = unit_of_bytes(max(sent + received))
    figure = _worker_bar_chart(
        trace, {"sent": (sent, "#d55e00"), "received": (received, "#56b4e9")}, unit.worth, unit.sign
    )
    figure.update_layout(barmode="group")
    figure.update_yaxes(title_text=f"bytes ({unit.sign})")
    reading = "Two bars per worker over the whole run. A bar far above the others is a bottleneck of the network."
    return Picture(title, figure, reading + _shown_note(len(trace.workers)))


def draw_traffic_matrix(trace: Trace) -> Picture:
    """Draw a heatmap of the bytes sent from each worker (row) to each worker (column)."""
    title = "Traffic between workers"
    if not len(trace.links):
        return Picture(title, None, "There is nothing to draw: no messages were sent between workers.")
    width = math.ceil(trace.size / CELLS)
    cells = math.ceil(trace.size / width)
    source, target = (trace.links[:, i].astype(np.int64) // width for i in (0, 1))
    sums = [np.bincount(source * cells + target, trace.links[:, i], cells * cells) for i in (2, 3)]
    sent, messages = (total.reshape(cells, cells) for total in sums)
    unit = unit_of_bytes(float(sent.max()))
    ends = [(i * width, min((i + 1) * width, trace.size) - 1) for i in range(cells)]
    labels = [str(first) if first == last else f"{first}-{last}" for first, last in ends]
    figure = empty_figure(height=640)
    figure.add_heatmap(
        x=labels,
        y=labels,
        z=np.where(messages > 0, sent / unit.worth, math.nan).astype(np.float32),
        text=[[count(entry) for entry in row] for row in messages],
        zmin=0,
        zmax=max(float(sent.max()), 1.0) / unit.worth,
        colorscale=[[0, "#e3eef6"], [0.35, "#6aaed6"], [0.7, "#1f6fb0"], [1, "#08306b"]],
        colorbar={"title": {"text": f"bytes ({unit.sign})"}, "outlinewidth": 0, "thickness": 14},
        hoverongaps=False,
        xgap=1 if cells <= 40 else 0,
        ygap=1 if cells <= 40 else 0,
        hovertemplate=f"from %{{y}} to %{{x}}<br>%{{z:.4g}} {unit.sign} in %{{text}} messages<extra></extra>",
    )
    axis = {"type": "category", "tickmode": "array", "showgrid": False, "constrain": "domain", "automargin": True}
    across = labels[:: math.ceil(cells / (16 if width == 1 else 6))]
    figure.update_xaxes(title_text="to rank", tickvals=across, tickangle=0, **axis)
    down = labels[:: math.ceil(cells / 16)]
    figure.update_yaxes(title_text="from rank", tickvals=down, autorange="reversed", scaleanchor="x", **axis)
    figure.update_layout(margin_t=28)
    reading = "Total bytes from the worker of the row to the worker of the column. White: no messages."
    if width > 1:
        reading += f" Each cell adds up {count(width)} x {count(width)} neighbouring ranks of {count(trace.size)}."
    return Picture(title, figure, reading, wide=False)


def evenly_spaced_indices(n: int) -> list[int]:
    """Return up to `SHOWN` evenly spaced indices of range(n), including both ends."""
    return list(range(n)) if n <= SHOWN else [round(i * (n - 1) / (SHOWN - 1)) for i in range(SHOWN)]


def _worker_bar_chart(trace: Trace, bars: dict[str, tuple[Sequence[float], str]], worth: float, sign: str) -> go.Figure:
    """Draw a bar chart per worker from {name: (values, colour)}, with the values divided by the unit `worth`."""
    chosen = evenly_spaced_indices(len(trace.workers))
    shown = [trace.workers[i] for i in chosen]
    labels = [str(worker.rank) for worker in shown]
    hosts = [f"<br>on {html.escape(worker.host, quote=False)}" if worker.host else "" for worker in shown]
    figure = empty_figure(height=340)
    for name, (values, colour) in bars.items():
        figure.add_bar(
            x=labels,
            y=[values[i] / worth for i in chosen],
            name=name,
            marker_color=colour,
            hovertext=hosts,
            hovertemplate=f"rank %{{x}}: {name} %{{y:.4g}} {sign}%{{hovertext}}<extra></extra>",
        )
    ticks = labels[:: math.ceil(len(labels) / (32 if len(labels[-1]) < 4 else 16))]
    figure.update_xaxes(title_text="rank", type="category", tickmode="array", tickvals=ticks, tickangle=0)
    figure.update_layout(bargap=0.25)
    return figure


def _timeline_intervals(trace: Trace, shown: Floats, end: float) -> dict[str, list[Floats]]:
    """Return the intervals to draw, by kind and row: arrays (m, 3) of row, start and end in seconds.

    Intervals that touch are merged; if there are very many, so are those with gaps too small to see.
    """
    for gap in (0.0, end / 4000, end / 1000, end / 250):
        found = {
            kind: [_merge_intervals(i, rows[rows[:, 0] == rank, 1:], gap) for i, rank in enumerate(shown)]
            for kind, rows in trace.intervals.items()
        }
        if sum(len(row) for rows in found.values() for row in rows) <= STRETCHES:
            break
    return found


def _merge_intervals(row: int, intervals: Floats, gap: float) -> Floats:
    """Merge intervals (m, 2) that are at most `gap` apart, and return them as (k, 3): row, start, end."""
    intervals = intervals[intervals[:, 1] > intervals[:, 0]]
    intervals = intervals[intervals[:, 0].argsort(kind="stable")]
    if not len(intervals):
        return np.empty((0, 3))
    reach = np.maximum.accumulate(intervals[:, 1])
    opens = np.concatenate([[True], intervals[1:, 0] > reach[:-1] + gap])
    closes = np.concatenate([opens[1:], [True]])
    return np.column_stack([np.full(opens.sum(), float(row)), intervals[opens, 0], reach[closes]])


def _initial_zoom_end(trace: Trace, shown: Floats, end: float) -> float:
    """Return the end, in seconds, of the initial view, in which the busiest row shows about `AT_ONCE` intervals."""
    starts = [rows[rows[:, 0] == rank, 1] for rank in shown for rows in trace.intervals.values()]
    crowded = [float(np.sort(row)[AT_ONCE]) for row in starts if len(row) > 2 * AT_ONCE]
    return min([view for view in crowded if view > 0], default=end)


def _timeline_caption(trace: Trace, known: int, shown: int, end: float, view: float) -> str:
    text = (
        "One row per worker. Blue: computing; grey: waiting for others; the thin orange line: sending, which may"
        " overlap computing. White: idle."
    )
    recorded = trace.until or end
    if trace.seconds > 1.001 * recorded:
        text += f" Recorded for the first {seconds(recorded)} of {seconds(trace.seconds)}."
    if view < end:
        text += f" Opens at the first {seconds(view)}; double-click to see all {seconds(end)}, drag to zoom in."
    else:
        text += " Drag to zoom in, double-click to zoom out."
    if shown < trace.size:
        of_recorded = f" (recorded: {count(known)})" if known < trace.size and known > shown else ""
        text += f" Shows {count(shown)} of {count(trace.size)} workers{of_recorded}."
    return text


def _shown_note(n: int) -> str:
    """Return a sentence that says that only some of the `n` workers are shown; "" if all are."""
    return f" Shows {SHOWN} of {count(n)} workers, evenly spread over the ranks." if n > SHOWN else ""

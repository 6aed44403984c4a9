"""The figures of a federated run: rounds, participation, results by client, label skew and client drift."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

import numpy as np

from quorate.core.units import count, plain, size, unit_of_bytes
from quorate.runs.report.figures import COLOURS, Picture, empty_figure
from quorate.runs.report.rounds import (
    FATES,
    MODELS,
    Clients,
    Round,
    count_outcomes,
    read_client_results,
    read_run_rounds,
)
from quorate.runs.report.run_record import Floats, RunRecord

COLUMNS = 200  # at most so many bars: more rounds, or clients, are added up
SINGLE = 60  # clients that are drawn one by one
REASONS = 5  # reasons that are listed
PAINT = {"accepted": "#009e73", "late": "#e69f00", "refused": "#d55e00", "gone": "#9aa1ab"}
MODEL_PAINT = dict(zip(MODELS, COLOURS, strict=False))


def pictures(record: RunRecord) -> list[Picture]:
    """Draw the rounds and clients of a federated run.

    Raises:
        DataError: if a file in it is damaged.
    """
    noted, known = read_run_rounds(record.folder), read_client_results(record.folder)
    drawn = []
    if noted:
        drawn += [draw_rounds(noted), draw_participation(noted, _count_clients(record, noted))]
    if known is not None:
        drawn.append(draw_client_results(known))
        if known.labels.size:
            drawn.append(draw_label_distribution(known.labels, len(known.values["federated"])))
    others = (draw_privacy(record.metrics), draw_client_drift(record.metrics))
    return drawn + [picture for picture in others if picture is not None]


def _count_clients(record: RunRecord, noted: Sequence[Round]) -> int:
    """Return the recorded number of clients if plausible, otherwise the highest client number plus one."""
    workers = record.facts.get("workers")
    largest = max((client for each in noted for fate in FATES for client in each.fates[fate]), default=-1) + 1
    return workers if isinstance(workers, int) and largest <= workers <= 10**7 else largest


def draw_rounds(noted: Sequence[Round]) -> Picture:
    """Draw the outcomes of requests and the uploaded and downloaded bytes, by round."""
    width = math.ceil(len(noted) / COLUMNS)
    groups = [noted[i : i + width] for i in range(0, len(noted), width)]
    x = [group[-1].number for group in groups]
    figure = empty_figure(height=340)
    figure.set_subplots(rows=1, cols=2, horizontal_spacing=0.09, column_widths=[0.6, 0.4])
    for fate in FATES:
        y = [sum(len(each.fates[fate]) for each in group) / len(group) for group in groups]
        if fate == "accepted" or any(y):
            hover = f"round %{{x}}: %{{y:.4g}} {fate}<extra></extra>"
            figure.add_bar(x=x, y=y, name=fate, marker_color=PAINT[fate], hovertemplate=hover, row=1, col=1)
    up, down = (np.cumsum([getattr(each, way) for each in noted]) for way in ("up", "down"))
    unit = unit_of_bytes(float(max(up[-1], down[-1])))
    ends = [min(i + width, len(noted)) - 1 for i in range(0, len(noted), width)]
    for name, values, colour, dash in (("down", down, "#56b4e9", "solid"), ("up", up, "#0072b2", "dash")):
        figure.add_scatter(
            x=x, y=values[ends] / unit.worth, mode="lines", name=name,
            line={"color": colour, "width": 2.2, "dash": dash},
            hovertemplate=f"%{{y:.4g}} {unit.sign} {name} until round %{{x}}<extra></extra>", row=1, col=2,
        )  # fmt: skip
    figure.update_layout(barmode="stack", bargap=0.05)
    figure.update_xaxes(title_text="rounds")
    figure.update_yaxes(title_text="clients", row=1, col=1)
    figure.update_yaxes(title_text=f"bytes so far ({unit.sign})", rangemode="tozero", row=1, col=2)
    total = {fate: sum(len(each.fates[fate]) for each in noted) for fate in FATES}
    outcomes = ", ".join(f"{count(total[fate])} {fate}" for fate in FATES if total[fate]) or "no replies"
    reading = (
        f"Left: the selected clients by the outcome of their request: {outcomes}. Late replies missed the end of the"
        " round, refused ones were invalid, and clients that are gone did not reply. Right: bytes that the clients"
        f" have uploaded ({size(float(up[-1]))}) and the server has broadcast ({size(float(down[-1]))})."
    )
    if width > 1:
        reading += f" Each bar is the mean of {width} rounds."
    return Picture("Rounds", figure, reading + _describe_invalid_replies(noted))


def _describe_invalid_replies(noted: Sequence[Round]) -> str:
    """Return a sentence that lists the most frequent replies that no correct client would send; "" if none."""
    found: dict[tuple[int, str], int] = {}
    for client, why in ((client, why) for each in noted for client, why, hostile in each.why if hostile):
        found[client, why] = found.get((client, why), 0) + 1
    if not found:
        return ""
    most = sorted(found.items(), key=lambda each: -each[1])
    listed = "; ".join(f"client {client}: {why} ({times} times)" for (client, why), times in most[:REASONS])
    rest = f"; and {count(len(most) - REASONS)} more" if len(most) > REASONS else ""
    return f" Replies that no correct client sends: {listed}{rest}."


def draw_participation(noted: Sequence[Round], n: int) -> Picture:
    """Draw how often each client took part."""
    title = "Participation of clients"
    if not n:
        return Picture(title, None, "There is nothing to draw: no client was selected.")
    figure = empty_figure(height=320)
    by_fate = {fate: count_outcomes(noted, fate, n) for fate in FATES}
    accepted = by_fate["accepted"]
    if n <= SINGLE:
        for fate, values in by_fate.items():
            if fate == "accepted" or values.any():
                hover = f"client %{{x}}: %{{y}} {fate}<extra></extra>"
                figure.add_bar(
                    x=list(range(n)), y=values, name=fate, marker_color=PAINT[fate], hovertemplate=hover
                )  # fmt: skip
        figure.update_layout(barmode="stack")
        figure.update_xaxes(title_text="client")
        figure.update_yaxes(title_text="rounds")
    else:
        width = max(1, math.ceil((accepted.max() + 1) / COLUMNS))
        y = np.bincount((accepted // width).astype(np.int64))
        figure.add_bar(
            x=np.arange(len(y)) * width + (width - 1) / 2, y=y, marker_color=PAINT["accepted"], showlegend=False,
            hovertemplate="%{y} clients took part %{x} times<extra></extra>",
        )  # fmt: skip
        figure.update_xaxes(title_text="rounds that a client took part in")
        figure.update_yaxes(title_text="clients")
    reading = (
        f"A client took part in {count(float(accepted.min()))} to {count(float(accepted.max()))} of"
        f" {count(len(noted))} rounds, in {plain(float(accepted.mean()))} on average;"
        f" {count(float((accepted == 0).sum()))} of {count(n)} never did."
    )
    return Picture(title, figure, reading)


def draw_client_results(known: Clients) -> Picture:
    """Draw a metric's distribution over the clients, and each client's federated against its local-only result."""
    title = f"Results by client: {known.measure}"
    found = {name: values[np.isfinite(values)] for name, values in known.values.items()}
    if not len(found["federated"]):
        return Picture(title, None, "There is nothing to draw: no client has a metric that may be shown.")
    figure = empty_figure(height=380)
    both = np.isfinite(known.values["federated"]) & np.isfinite(known.values["alone"])
    figure.set_subplots(rows=1, cols=2 if both.any() else 1, horizontal_spacing=0.09)
    for name, values in found.items():
        if not len(values):
            continue
        ordered = _subsample_values(np.sort(values))
        figure.add_scatter(
            x=ordered, y=np.arange(1, len(ordered) + 1) / len(ordered), mode="lines", name=name,
            line={"color": MODEL_PAINT[name], "width": 2.2, "shape": "hv"},
            hovertemplate=f"{name}: %{{y:.0%}} of the clients have at most %{{x:.4g}}<extra></extra>", row=1, col=1,
        )  # fmt: skip
    figure.update_xaxes(title_text=f"a client's {known.measure}", row=1, col=1)
    figure.update_yaxes(title_text="percentage of clients", tickformat=".0%", range=[0, 1.02], row=1, col=1)
    reading = (
        "Left: the cumulative distribution over the clients. A curve further to the"
        f" {'right' if known.rises else 'left'} is better; a steeper one is fairer."
    )
    if both.any():
        x, y = known.values["alone"][both], known.values["federated"][both]
        numbers = np.flatnonzero(both)
        ends = [float(min(x.min(), y.min())), float(max(x.max(), y.max()))]
        figure.add_scatter(
            x=ends, y=ends, mode="lines", line={"color": "#9aa1ab", "dash": "dot"}, hoverinfo="skip", showlegend=False,
            row=1, col=2,
        )  # fmt: skip
        figure.add_scatter(
            x=x, y=y, mode="markers", marker={"color": MODEL_PAINT["federated"], "size": 7, "opacity": 0.7},
            text=[str(number) for number in numbers], showlegend=False,
            hovertemplate="client %{text}: %{x:.4g} alone, %{y:.4g} federated<extra></extra>", row=1, col=2,
        )  # fmt: skip
        figure.update_xaxes(title_text="alone", row=1, col=2)
        figure.update_yaxes(title_text="federated", row=1, col=2)
        worse = int(((y < x) if known.rises else (y > x)).sum())
        reading += (
            f" Right: each client that also trained alone; {'below' if known.rises else 'above'} the dotted line,"
            f" {count(worse)} of {count(len(x))} have a better result alone. With few test samples, that may be chance."
        )
    return Picture(title, figure, reading)


def _subsample_values(values: Floats) -> Floats:
    """Return at most 1,000 evenly spaced values of a sorted array, including both ends."""
    return values if len(values) <= 1000 else values[np.linspace(0, len(values) - 1, 1000).round().astype(int)]


def draw_label_distribution(held: Floats, n: int) -> Picture:
    """Draw the label distribution of the first clients.

    Args:
        held: (clients, classes), numbers of samples.
        n: the number of clients.
    """
    totals = held.sum(axis=1, keepdims=True)
    shares = np.divide(held, totals, out=np.zeros_like(held), where=totals > 0)
    figure = empty_figure(height=180 + 14 * min(held.shape[1], 40))
    figure.add_heatmap(
        x=[str(client) for client in range(len(held))],
        y=[str(label) for label in range(held.shape[1])],
        z=np.where(held > 0, 100 * shares, np.nan).T,
        customdata=held.T,
        zmin=0,
        zmax=100,
        colorscale="Viridis_r",
        colorbar={"title": {"text": "% of samples"}, "outlinewidth": 0, "thickness": 14},
        hoverongaps=False,
        xgap=1,
        hovertemplate="client %{x}: %{customdata} samples of class %{y}, %{z:.3g} % of its samples<extra></extra>",
    )
    figure.update_xaxes(title_text="client", type="category", tickangle=0, nticks=26)
    figure.update_yaxes(title_text="class", type="category", nticks=20)
    whole = held.sum(axis=0) / max(held.sum(), 1.0)
    apart = 0.5 * np.abs(shares - whole).sum(axis=1)
    reading = (
        "A column is a client, a row a class; white: no samples. The total variation distance between a client's labels"
        f" and those of all clients is {100 * float(apart.mean()):.3g} % on average; 0 for IID data."
    )
    if len(held) < n:
        reading += f" Shows the first {len(held)} of {count(n)} clients."
    return Picture("Labels of the clients", figure, reading)


def draw_privacy(metrics: Sequence[Mapping[str, float]]) -> Picture | None:
    """Draw the accuracy, or else the loss, against epsilon; None without differential privacy."""
    spent = "epsilon" if any("epsilon" in point for point in metrics) else "example_epsilon"
    measure = "accuracy" if any("accuracy" in point for point in metrics) else "test_loss"
    points = [(point[spent], point[measure]) for point in metrics if spent in point and measure in point]
    pairs = np.array(points, dtype=float).reshape(-1, 2)
    pairs = pairs[np.isfinite(pairs).all(axis=1)]
    if not len(pairs):
        return None
    figure = empty_figure(height=320)
    figure.add_scatter(
        x=pairs[:, 0], y=pairs[:, 1], mode="lines+markers", showlegend=False, line={"color": "#0072b2", "width": 2},
        hovertemplate=f"epsilon %{{x:.3g}}: {measure} %{{y:.4g}}<extra></extra>",
    )  # fmt: skip
    figure.update_xaxes(title_text="epsilon so far", rangemode="tozero")
    figure.update_yaxes(title_text=measure)
    whom = "a client took part" if spent == "epsilon" else "an example is among a client's data"
    reading = (
        f"The smaller epsilon is, the less the model reveals about whether {whom}. The figure shows the epsilon of the"
        f" client that has spent most, including other runs on the same ledger: {plain(float(pairs[-1, 0]))} in the"
        " end. Losses and other metrics in this report have no noise."
    )
    return Picture("Differential privacy", figure, reading)


def draw_client_drift(metrics: Sequence[Mapping[str, float]]) -> Picture | None:
    """Draw the norms of the clients' and the server's updates by round; None if they were not recorded."""
    points = [point for point in metrics if "client_norm" in point and "step_norm" in point]
    pairs = np.array([[point["step"], point["client_norm"], point["step_norm"]] for point in points]).reshape(-1, 3)
    pairs = pairs[np.isfinite(pairs).all(axis=1)]
    if not len(pairs):
        return None
    if len(pairs) > 1000:
        pairs = pairs[np.linspace(0, len(pairs) - 1, 1000).round().astype(int)]
    figure = empty_figure(height=320)
    named = (("mean of the clients' updates", 1, "#d55e00"), ("update of the server", 2, "#0072b2"))
    for name, column, colour in named:
        figure.add_scatter(
            x=pairs[:, 0], y=pairs[:, column], mode="lines", name=name, line={"color": colour, "width": 2},
            hovertemplate="%{y:.4g} in round %{x}<extra></extra>",
        )  # fmt: skip
    figure.update_xaxes(title_text="rounds", rangemode="tozero")
    figure.update_yaxes(title_text="L2 norm", rangemode="tozero")
    sizes = pairs[-1, 1:]
    last = f" In the last round, the ratio is {plain(float(sizes[0] / sizes[1]))}." if sizes[1] > 0 else ""
    reading = (
        "If all clients agree, the norm of their mean update equals the mean of their norms. The larger the ratio, the"
        f" more their updates cancel out: client drift.{last}"
    )
    return Picture("Client drift", figure, reading)

"""The schedule of a pipeline, as it was carried out: the passes of each stage in a step or two."""

from __future__ import annotations

import numpy as np

from quorate.core.units import seconds, unit_of_seconds
from quorate.runs.report.figures import Picture, empty_figure
from quorate.runs.report.run_record import PASSES, Floats, RunRecord, Trace

TITLE = "Schedule of the pipeline"
ROWS = 32  # at most
CROWDED = 24  # passes of a worker in a step, beyond which a second step is left out
_RANK, _PART, _MICRO_BATCH, _START, _END = range(5)

COLOURS = {
    "forward": ("#0072b2", "#6fb1d9"),
    "backward": ("#d55e00", "#f0a878"),
    "input_gradient": ("#d55e00", "#f0a878"),
    "weight_gradient": ("#009e73", "#7fcfb7"),
}
"""For each kind of pass: the colour for a stage's first model part, and the colour for its other parts."""
NAMES = {
    "forward": "forward",
    "backward": "backward",
    "input_gradient": "backward: gradient of the inputs",
    "weight_gradient": "backward: gradient of the weights",
}


def pictures(record: RunRecord) -> list[Picture]:
    """Draw the pipeline schedule of a run's last steps."""
    return [] if record.trace is None else [picture(record.trace, virtual=record.virtual)]


def picture(trace: Trace, *, virtual: bool) -> Picture:
    """Draw one row per worker of a pipeline, with the number of the micro-batch in each pass."""
    every = np.concatenate(list(trace.passes.values()))
    ranks = np.unique(every[:, _RANK])[:ROWS]
    shown = {kind: rows[np.isin(rows[:, _RANK], ranks)] for kind, rows in trace.passes.items()}
    passes = {kind: _last_steps(rows, 1) for kind, rows in shown.items()}
    if sum(map(len, passes.values())) <= CROWDED * len(ranks):
        passes = {kind: _last_steps(rows, 2) for kind, rows in shown.items()}
    drawn = np.concatenate(list(passes.values()))
    begin, end = float(drawn[:, _START].min()), float(drawn[:, _END].max())
    if end <= begin:
        return Picture(TITLE, None, "There is nothing to draw: the passes took no time on the run's clock.")
    unit = unit_of_seconds(end - begin)
    held = {rank: np.unique(every[every[:, _RANK] == rank, _PART]) for rank in ranks}
    figure = empty_figure(height=30 * len(ranks) + 92)
    for kind in PASSES:
        if kind not in passes:
            continue
        rows = passes[kind][passes[kind][:, _PART].argsort(kind="stable")]  # the legend has the first one's colour
        later = [int(row[_PART] > held[row[_RANK]][0]) for row in rows]
        figure.add_bar(
            orientation="h",
            name=NAMES[kind],
            y=np.searchsorted(ranks, rows[:, _RANK]),
            x=(rows[:, _END] - rows[:, _START]) / unit.worth,
            base=(rows[:, _START] - begin) / unit.worth,
            width=0.8,
            marker={"color": [COLOURS[kind][each] for each in later], "line": {"color": "white", "width": 1}},
            text=[f"{row[_MICRO_BATCH]:.0f}" for row in rows],
            textposition="inside",
            insidetextanchor="middle",
            textangle=0,
            hovertext=[
                f"part {row[_PART]:.0f}, micro-batch {row[_MICRO_BATCH]:.0f}: {seconds(row[_END] - row[_START])}"
                for row in rows
            ],
            hovertemplate=f"{NAMES[kind]}<br>%{{hovertext}}<extra></extra>",
        )
    clock = "virtual time" if virtual else "wall time"
    figure.update_xaxes(title_text=f"{clock} ({unit.sign})", range=[0, (end - begin) / unit.worth])
    figure.update_yaxes(
        range=[len(ranks) - 0.5, -0.5],
        fixedrange=True,
        showgrid=False,
        zeroline=False,
        tickmode="array",
        tickvals=list(range(len(ranks))),
        ticktext=_stage_labels(held),
    )
    figure.update_layout(
        barmode="overlay", hovermode="closest", margin_l=130, uniformtext={"minsize": 9, "mode": "hide"}
    )
    idle = 1 - float((drawn[:, _END] - drawn[:, _START]).sum()) / ((end - begin) * len(ranks))
    return Picture(TITLE, figure, _schedule_caption(trace, held, idle))


def _last_steps(rows: Floats, number: int) -> Floats:
    """Return the passes of the last `number` recorded steps; the first step is often slower."""
    counts: dict[tuple[float, ...], int] = {}
    steps = np.empty(len(rows), dtype=np.int64)
    for position in rows[:, _START].argsort(kind="stable"):
        key = tuple(rows[position, :_START])
        steps[position] = counts[key] = counts.get(key, -1) + 1
    chosen: Floats = rows[steps > steps.max(initial=0) - number]
    return chosen


def _stage_labels(held: dict[float, Floats]) -> list[str]:
    """Return a label for each rank with its stage and, if there are several, its model replica."""
    found, copies = list[tuple[int, int]](), dict[tuple[float, ...], int]()
    stages = {parts: stage for stage, parts in enumerate(dict.fromkeys(tuple(each) for each in held.values()))}
    for each in held.values():
        copies[tuple(each)] = copies.get(tuple(each), -1) + 1
        found.append((stages[tuple(each)], copies[tuple(each)]))
    several = any(copy for _, copy in found)
    return [f"stage {stage}" + (f", copy {copy}" if several else "") for stage, copy in found]


def _schedule_caption(trace: Trace, held: dict[float, Floats], idle: float) -> str:
    """Return the caption of the pipeline schedule's figure, with the workers' share of idle time."""
    text = "One row per worker; the numbers identify micro-batches. White: idle, since the worker waits for others."
    if any(len(parts) > 1 for parts in held.values()):
        text += " Light: the further parts of the model that a stage holds."
    text += f" The workers were idle for {idle:.0%} of this time."
    if len(held) < trace.size:
        text += f" Shows {len(held)} of {trace.size} workers."
    return text

"""Renders an attack matrix for the terminal and as an HTML page: mean results, and a verdict per defence."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import isfinite
from pathlib import Path
from statistics import fmean
from typing import Any

from rich import box
from rich.table import Table
from rich.text import Text

from quorate.analyses.attack_advice import BROKEN, CLOSE, LEVEL_TEXT, Judgement, format_difference, judge
from quorate.analyses.attack_scores import ACCURACY, Criterion, Row, find_worst_case, list_defences, list_runs
from quorate.core import units
from quorate.runs.report.figures import Picture, empty_figure
from quorate.runs.report.markup import macros
from quorate.runs.report.page import render_page, write_text_file

OPENED = "backdoor success"
_OPENED = "percentage of triggered test samples that get the attacker's label; lower is better"
_WORST = "worst of all"


def backdoor_success_rate(cell: Mapping[str, Any] | None) -> float | None:
    """Return a cell's backdoor success rate; None if it has no backdoor or no trained model."""
    share = None if cell is None else cell.get("triggered")
    return None if share is None else float(share)


def matrix_table(place: str, rows: Row, free: str, plain: str, criterion: Criterion = ACCURACY) -> Table:
    """Return a table for the terminal: a row for each attack, a column for each defence.

    Args:
        place: the name of the partition of the data.
        free: the name of the row without an attack.
        plain: the name of the column of plain averaging, whose value without an attack is the baseline.
    """
    defences, backdoors = list_defences({place: rows}), _backdoor_attacks(rows)
    legend = ", ".join(f"{number}: {defence}" for number, defence in enumerate(defences, 1))
    if plain in defences:
        legend += f"; `{plain}` weights workers by their numbers of samples, the other defences weight them equally"
    if backdoors:
        legend += f"; {OPENED}: {_OPENED}"
    drawn = _new_table(f"data: {place}; {_describe_values(rows, criterion)}; x: a run stops", legend)
    drawn.add_column("attack", no_wrap=True)
    for number in range(1, len(defences) + 1):
        drawn.add_column(str(number), justify="right", no_wrap=True)
    clean = criterion.scores(rows.get(free, {}).get(plain))
    for attack, row in rows.items():
        drawn.add_row(Text(attack), *[_format_cell(row.get(each), clean, criterion) for each in defences])
        if attack in backdoors:
            drawn.add_row(f"  {OPENED}", *[_format_success(backdoor_success_rate(row.get(each))) for each in defences])
    drawn.add_section()
    cases = [find_worst_case({place: rows}, defence, free, criterion) for defence in defences]
    drawn.add_row(_WORST, *[Text(criterion.format_number(each.mean, 0) if each else "-", "bold") for each in cases])
    return drawn


def verdict_table(found: Judgement) -> Table:
    """Return a table for the terminal that compares each defence with plain averaging."""
    heads, rows, legend = _build_verdict_rows(found)
    drawn = _new_table("in comparison with plain averaging", legend)
    for head in heads:
        drawn.add_column(head, overflow="fold")
    for row in rows:
        drawn.add_row(*map(Text, row))
    return drawn


def _new_table(title: str, legend: str) -> Table:
    return Table(
        title=Text(title),
        caption=Text(legend, "table.caption"),
        box=box.SIMPLE_HEAD,
        title_justify="left",
        caption_justify="left",
        pad_edge=False,
        padding=(0, 1, 0, 0),
        min_width=60,
    )


def _build_verdict_rows(found: Judgement) -> tuple[list[str], list[list[str]], str]:
    """Return the headings, the rows and the legend of the comparison with plain averaging."""
    criterion, rows = found.criterion, []
    for name, each in found.verdicts.items():
        scores = each.worst.by_seed
        spread = f" ({criterion.format_number(min(scores))} to {criterion.format_number(max(scores))})" * (
            len(scores) > 1
        )
        gain = format_difference(each.gain, criterion) + " *" * each.is_better
        rows.append(
            [name, criterion.format_number(each.worst.mean) + spread, gain, format_difference(each.cost, criterion)]
        )
    legend = (
        f"Worst case: the mean and range of each seed's worst {criterion.name}{' in %' * criterion.is_share}; "
        + (
            "a stopped run counts as 0, and the success of a backdoor as a loss."
            if criterion.is_share
            else f"no run counts as worse than the untrained model, {criterion.text(criterion.untrained)}."
        )
        + " Gain: by how much the worst case is better than plain averaging's. Cost: the loss without an attack."
    )
    if any(len(each.worst.by_seed) > 1 and each.gain for each in found.verdicts.values()):
        legend += (
            f" Brackets: {LEVEL_TEXT} confidence, for all gains together and each cost alone. *: shown to be better."
        )
    return ["defence", "worst case", "gain", "cost"], rows, legend


def _describe_values(rows: Row, criterion: Criterion) -> str:
    """Describe the table's values for a title: the metric, its unit or direction, and the number of seeds."""
    seeds = max((len(list_runs(cell)) for row in rows.values() for cell in row.values()), default=1)
    unit = " in %" if criterion.is_share else f" ({'higher' if criterion.higher else 'lower'} is better)"
    return f"test {criterion.name}{unit}, " + ("one seed" if seeds == 1 else f"mean of {seeds} seeds")


def _backdoor_attacks(rows: Row) -> list[str]:
    """Return the attacks with a backdoor."""
    return [
        attack for attack, row in rows.items() if any(backdoor_success_rate(cell) is not None for cell in row.values())
    ]


def _format_success(share: float | None) -> Text:
    """Format an attack's success rate as a percentage, in red if high and in green if low."""
    if share is None:
        return Text("-", "dim")
    return Text(f"{100 * share:.0f}", "red" if share >= BROKEN else "green" if share <= CLOSE else "")


def _format_cell(cell: Mapping[str, Any] | None, clean: Sequence[float], criterion: Criterion) -> Text:
    """Format a cell's mean metric, coloured by how far it falls below the attack-free baseline `clean`."""
    values = criterion.values(cell)
    if not cell or not values:
        return Text("-", "dim")
    if "stopped" in cell or not all(map(isfinite, values)):
        return Text("x", "red")
    mean = fmean(values)
    lost = (
        _colour_scale_position(fmean(clean), clean, criterion) - _colour_scale_position(mean, clean, criterion)
        if clean
        else 0.0
    )
    return Text(criterion.format_number(mean, 0), "green" if lost <= CLOSE else "red" if lost >= BROKEN else "")


def _colour_scale_position(value: float, clean: Sequence[float], criterion: Criterion) -> float:
    """Map a value to [0, 1] for colouring: a fraction as it is, other metrics from untrained (0) to `clean` (1)."""
    if criterion.is_share:
        return value
    learned = fmean(clean) - criterion.untrained if clean else 0.0
    return min(1.0, max(0.0, (value - criterion.untrained) / learned)) if learned else 0.0


def write(
    title: str,
    tables: Mapping[str, Row],
    notes: Sequence[str],
    to: Path,
    free: str,
    plain: str,
    f: int,
    n: int,
    criterion: Criterion = ACCURACY,
) -> Path:
    """Write the attack matrix's HTML report, and return its path.

    Args:
        tables: the rows of each partition of the data.
        notes: further sentences for the top of the page, as plain text.
        f: the number of Byzantine workers among n.
    """
    lead = f"{f} of {n} workers are malicious (Byzantine). {' '.join(notes)}"
    found = judge(tables, free, plain, criterion)
    heads, rows, legend = _build_verdict_rows(found)
    verdicts = macros().table_section("In comparison with plain averaging", heads, rows, [legend])
    pictures = [_plot_heatmap(place, each, free, plain, criterion) for place, each in tables.items()]
    return write_text_file(
        render_page(title, lead=lead, content=[macros().notice(found.sentence), verdicts, *pictures]), to
    )


_Field = tuple[float | None, str, str]
"""A heatmap cell: its position on the colour scale, its text, and a hover remark."""


def _plot_heatmap(place: str, rows: Row, free: str, plain: str, criterion: Criterion) -> Picture:
    """Plot one data partition's attack-by-defence results as a heatmap."""
    defences, backdoors = list_defences({place: rows}), _backdoor_attacks(rows)
    clean = criterion.scores(rows.get(free, {}).get(plain))

    def make_heatmap_cell(values: Sequence[float], remark: str) -> _Field:
        """Return the colour position, text and hover remark for one cell's per-seed values."""
        if not values:
            return None, "", remark
        mean, spread = (
            fmean(values),
            f"{criterion.format_number(min(values))} to {criterion.format_number(max(values))}",
        )
        text = criterion.format_number(mean) if isfinite(mean) else "x"
        return _colour_scale_position(mean, clean, criterion), text, f"({spread}) " * (len(values) > 1) + remark

    lines: dict[str, list[_Field]] = {}
    for attack, row in rows.items():
        cells = [row.get(each, {}) for each in defences]
        lines[attack] = [
            make_heatmap_cell(criterion.values(c), str(c.get("failed") or c.get("stopped") or "")) for c in cells
        ]
        if attack in backdoors:
            lines[f"{attack}: {OPENED}"] = [
                (None, "", "") if share is None else (1 - share, f"{100 * share:.1f}", _OPENED)
                for share in map(backdoor_success_rate, cells)
            ]
    cases = [find_worst_case({place: rows}, each, free, criterion) for each in defences]
    lines[_WORST] = [
        make_heatmap_cell(each.by_seed, f"under {each.condition[1]}") if each else make_heatmap_cell([], "")
        for each in cases
    ]
    shades, texts, remarks = ([[each[part] for each in line] for line in lines.values()] for part in range(3))
    figure = empty_figure(height=190 + 30 * len(lines))
    figure.add_heatmap(
        z=shades,
        x=[each.replace("_", " ").replace(" + ", "<br>+ ") for each in defences],
        y=list(lines),
        text=[*texts[:-1], [each and f"<b>{each}</b>" for each in texts[-1]]],
        texttemplate="%{text}",
        customdata=remarks,
        hovertemplate="%{y} against %{x}: %{text} %{customdata}<extra></extra>",
        colorscale=[[0, "#d55e00"], [0.5, "#f5f0d0"], [1, "#009e73"]],
        zmin=0,
        zmax=1,
        showscale=criterion.is_share,
        colorbar={"title": criterion.name, "tickformat": ".0%"},
    )
    figure.update_yaxes(autorange="reversed", ticks="", showgrid=False)
    figure.update_xaxes(side="top", ticks="", showgrid=False, tickangle=-60)
    figure.update_layout(margin={"l": 200 if backdoors else 150, "t": 170, "r": 16, "b": 16})
    reading = (
        "The same training run under each attack (rows) with each defence (columns):"
        f" {_describe_values(rows, criterion)}. Hover over a cell for its range. An empty cell is a run that could not"
        " start. Worst of all: the mean of each seed's worst value."
    )
    if backdoors:
        reading += f" {criterion.name.capitalize()} does not show a backdoor, so it has a second row: {_OPENED}."
    numbers = [[name, *(each[1] or units.NOTHING for each in line)] for name, line in lines.items()]
    title = f"{criterion.name.capitalize()} with {place} data"
    return Picture(title, figure, reading, numbers=[["attack", *defences], *numbers])

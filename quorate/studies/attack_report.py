"""The table of attacks and defences: test accuracy of each pair, for each partition of the data."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from rich import box
from rich.table import Table
from rich.text import Text

from quorate.core import units
from quorate.runs.report.figures import Picture, frame
from quorate.runs.report.markup import macros
from quorate.runs.report.page import render_page, written

Row = Mapping[str, Mapping[str, Any]]
"""By attack, by defence: `accuracy` and `loss`, or `failed`; under a backdoor also how often it is `triggered`."""

CLOSE = 0.02  # loss of accuracy up to which an attack is harmless
BROKEN = 0.2  # loss of accuracy from which a defence is broken
OPENED = "backdoor success"
_OPENED = "share of triggered test samples that get the attacker's label; lower is better"


def value_of(cell: Mapping[str, Any] | None) -> float | None:
    """Return a cell's accuracy; None if there is none, 0 of a run that has ended in NaN."""
    if cell is None or "failed" in cell:
        return None
    accuracy = cell.get("accuracy")
    return None if accuracy is None else float(accuracy) if accuracy == accuracy else 0.0


def opened(cell: Mapping[str, Any] | None) -> float | None:
    """Return the success rate of a backdoor; None if there is none, or no model."""
    share = None if cell is None else cell.get("triggered")
    return None if share is None else float(share)


def worst(rows: Row, defence: str, free: str) -> tuple[str, float] | None:
    """Return the attack that harms a defence most, and the accuracy under it."""
    found = {attack: value_of(row.get(defence)) for attack, row in rows.items() if attack != free}
    known = {attack: value for attack, value in found.items() if value is not None}
    return min(known.items(), key=lambda each: each[1]) if known else None


def withstood(cell: Mapping[str, Any] | None) -> float | None:
    """Return what is left of a cell's accuracy if a backdoor counts as a loss; None if it has no value."""
    value, share = value_of(cell), opened(cell)
    return value if value is None or share is None else min(value, 1 - share)


def advice(tables: Mapping[str, Row], free: str, plain: str) -> dict[str, Any]:
    """Return which defence to take, and what it costs.

    Args:
        tables: by partition of the data.

    Keys:
        defence: the one with the best accuracy under its worst attack, on all partitions; null if none was measured.
        worst: that accuracy, in which the success of a backdoor counts as a loss.
        cost: accuracy that it costs without an attack, in comparison with plain averaging; null if that is unknown.
        sentence: the same in words.
    """
    weakest = {name: found for name in _names(tables) if (found := _weakest(tables, name, free)) is not None}
    if not weakest:
        return {"defence": None, "worst": None, "cost": None, "sentence": "No defence could be measured."}
    best = max(weakest, key=lambda name: weakest[name][0])
    worst, where = weakest[best]
    costs = [_lost(rows.get(free, {}), plain, best) for rows in tables.values()]
    known = [each for each in costs if each is not None]
    cost = max(known) if known and best != plain else None
    reference = [value for rows in tables.values() if (value := value_of(rows.get(free, {}).get(plain))) is not None]
    text = f"`{best}` keeps an accuracy of at least {100 * worst:.0f} %, under {where}"
    if reference and worst <= min(reference) - BROKEN:
        text = f"No defence withstands all attacks: the best one, `{best}`, falls to {100 * worst:.0f} %, under {where}"
    elif best == plain:
        text = f"Plain averaging is enough against these attacks: {text}"
    else:
        text = f"Take `{best}`: it{text.removeprefix(f'`{best}`')}"
    if best != plain and plain in weakest:
        text += f"; plain averaging falls to {100 * weakest[plain][0]:.0f} %, under {weakest[plain][1]}"
    if cost is not None:
        price = f"costs {100 * cost:.1f} points of accuracy" if cost >= 0.0005 else "costs no accuracy"
        text += f". Without an attack, it {price}"
    return {"defence": best, "worst": worst, "cost": cost, "sentence": f"{text}."}


def _names(tables: Mapping[str, Row]) -> list[str]:
    return list(dict.fromkeys(name for rows in tables.values() for name in _defences(rows)))


def _weakest(tables: Mapping[str, Row], defence: str, free: str) -> tuple[float, str] | None:
    """Return the smallest accuracy of a defence under any attack, and under which one; None if it has none."""
    found = [
        (
            value,
            opened(row.get(defence)) is not None,
            f"`{attack}`" + (f" with {place} data" if len(tables) > 1 else ""),
        )
        for place, rows in tables.items()
        for attack, row in rows.items()
        if attack != free and (value := withstood(row.get(defence))) is not None
    ]
    worst = min(found, default=None)  # of equal ones, that which accuracy itself shows
    return None if worst is None else (worst[0], worst[2])


def _lost(row: Mapping[str, Mapping[str, Any]], plain: str, defence: str) -> float | None:
    """Return the accuracy that a defence costs in a row; None if it is unknown."""
    before, after = value_of(row.get(plain)), value_of(row.get(defence))
    return None if before is None or after is None else before - after


def table(place: str, rows: Row, free: str, plain: str) -> Table:
    """Return a table for the terminal: a row for each attack, a column for each defence, in per cent.

    Args:
        free: the row without any attack.
        plain: the column of plain averaging, whose value without attack others are compared with.
    """
    defences = _defences(rows)
    legend = ", ".join(f"{number}: {defence}" for number, defence in enumerate(defences, 1))
    if plain in defences:
        legend += f"; `{plain}` weights workers by their numbers of samples, the others count all alike"
    if _backdoors(rows):
        legend += f"; {OPENED}: {_OPENED}"
    drawn = Table(
        title=f"data: {place}; test accuracy in %, x: the run stops; by defence",
        caption=legend,
        box=box.SIMPLE_HEAD,
        title_justify="left",
        caption_justify="left",
        pad_edge=False,
        padding=(0, 1, 0, 0),
    )
    drawn.add_column("attack", no_wrap=True)
    for number in range(1, len(defences) + 1):
        drawn.add_column(str(number), justify="right", no_wrap=True)
    reference = value_of(rows.get(free, {}).get(plain))
    for attack, row in rows.items():
        values = {defence: value_of(row.get(defence)) for defence in defences}
        best = max((value for value in values.values() if value is not None), default=None)
        drawn.add_row(attack, *[_text(values[each], row.get(each), best, reference) for each in defences])
        if attack in _backdoors(rows):
            drawn.add_row(f"  {OPENED}", *[_share(opened(row.get(each))) for each in defences])
    drawn.add_section()
    least = [_weakest({place: rows}, defence, free) for defence in defences]
    drawn.add_row("worst of all", *[Text("-" if each is None else f"{100 * each[0]:.0f}", "bold") for each in least])
    return drawn


def _defences(rows: Row) -> list[str]:
    return list(dict.fromkeys(defence for row in rows.values() for defence in row))


def _backdoors(rows: Row) -> list[str]:
    """Return the attacks with a backdoor."""
    return [attack for attack, row in rows.items() if any(opened(cell) is not None for cell in row.values())]


def _share(share: float | None) -> Text:
    if share is None:
        return Text("-", "dim")
    return Text(f"{100 * share:.0f}", "red" if share >= BROKEN else "green" if share <= CLOSE else "")


def _text(value: float | None, cell: Mapping[str, Any] | None, best: float | None, reference: float | None) -> Text:
    if value is None:
        return Text("-", "dim")
    if cell is not None and "stopped" in cell:
        return Text("x", "red")
    lost = 0.0 if reference is None else reference - value
    style = "green" if lost <= CLOSE else "red" if lost >= BROKEN else ""
    return Text(f"{100 * value:.0f}", f"bold {style}" if value == best else style)


def write(
    title: str, tables: Mapping[str, Row], notes: Sequence[str], to: Path, free: str, plain: str, f: int, n: int
) -> Path:
    """Write the page of all tables, and return its path.

    Args:
        tables: by partition of the data.
        notes: what is to be known beside them, plain text.
        f: the number of Byzantine workers among n.
    """
    lead = f"{f} of {n} workers are malicious (Byzantine). {' '.join(notes)}"
    pictures = [_picture(place, rows, free, plain) for place, rows in tables.items()]
    found = macros().notice(advice(tables, free, plain)["sentence"])
    return written(render_page(title, lead=lead, content=[found, *pictures]), to)


def _picture(place: str, rows: Row, free: str, plain: str) -> Picture:
    defences, backdoors = _defences(rows), _backdoors(rows)
    lines: list[str] = []
    values: list[list[float | None]] = []  # the colours: higher is better
    shown: list[list[str]] = []
    remarks: list[list[str]] = []
    for attack, row in rows.items():
        cells = [row.get(each, {}) for each in defences]
        lines.append(attack)
        values.append([value_of(row.get(each)) for each in defences])
        shown.append(["" if each is None else f"{100 * each:.1f}" for each in values[-1]])
        remarks.append([str(cell.get("failed") or cell.get("stopped") or "") for cell in cells])
        if attack in backdoors:
            shares = [opened(cell) for cell in cells]
            lines.append(f"{attack}: {OPENED}")
            values.append([None if each is None else 1 - each for each in shares])
            shown.append(["" if each is None else f"{100 * each:.1f}" for each in shares])
            remarks.append(["% of triggered samples get the attacker's label"] * len(cells))
    least = [_weakest({place: rows}, each, free) for each in defences]
    lines.append("worst of all")
    values.append([None if each is None else each[0] for each in least])
    shown.append(["" if each is None else f"<b>{100 * each[0]:.1f}</b>" for each in least])
    remarks.append(["" if each is None else f"under {each[1]}" for each in least])
    figure = frame(height=190 + 30 * len(lines))
    figure.add_heatmap(
        z=values,
        x=[each.replace("_", " ").replace(" + ", "<br>+ ") for each in defences],
        y=lines,
        text=shown,
        texttemplate="%{text}",
        customdata=remarks,
        hovertemplate="%{y} against %{x}: %{text} %{customdata}<extra></extra>",
        colorscale=[[0, "#d55e00"], [0.5, "#f5f0d0"], [1, "#009e73"]],
        zmin=0,
        zmax=1,
        colorbar={"title": "accuracy", "tickformat": ".0%"},
    )
    figure.update_yaxes(autorange="reversed", ticks="", showgrid=False)
    figure.update_xaxes(side="top", ticks="", showgrid=False, tickangle=-60)
    figure.update_layout(margin={"l": 200 if backdoors else 150, "t": 170, "r": 16, "b": 16})
    sentences = []
    for defence in defences[:1] + [each for each in (plain,) if each in defences]:
        found = worst(rows, defence, free)
        if found is not None:
            sentences.append(f"`{defence}` is weakest against {found[0]}: {100 * found[1]:.1f} %.")
    reading = (
        "Test accuracy in per cent after the same training under each attack (rows) with each defence (columns); an"
        f" empty field is a run that failed. Worst of all: the smallest value, for which a backdoor counts as a loss."
        f" {' '.join(sentences)}"
    )
    if backdoors:
        reading += f" Accuracy does not show a backdoor, so it has a second row, `{OPENED}`: {_OPENED}."
    numbers = [["attack", *defences], *([line, *row] for line, row in zip(lines, _plain(shown), strict=True))]
    return Picture(f"Accuracy with {place} data", figure, reading, numbers=numbers)


def _plain(rows: Sequence[Sequence[str]]) -> list[list[str]]:
    return [[each.replace("<b>", "").replace("</b>", "") or units.NOTHING for each in row] for row in rows]

"""The report of a privacy audit: a terminal table, and an HTML page with recovered and true samples side by side."""

from __future__ import annotations

import base64
import html
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from io import BytesIO
from pathlib import Path
from typing import Any

import numpy as np
from rich import box
from rich.table import Table
from rich.text import Text

from quorate.core import units
from quorate.runs.report.figures import COLOURS, Picture, empty_figure
from quorate.runs.report.markup import Styled
from quorate.runs.report.page import render_page, write_text_file

Record = Mapping[str, Any]
"""A finding: attack, party, target, measure, value, chance, low, high, and maybe samples."""


@dataclass(frozen=True)
class Column:
    """The findings of one recipe.

    Args:
        title: e.g. "your recipe".
        findings: the findings of the recipe's audit.
        facts: statistics of the run: `rounds` simulated, `of` (total rounds), and `accuracy`.
        toml: the recipe.
        bounds: bounds on membership inference, each with name, kind, value, low, high and condition.
    """

    title: str
    findings: Sequence[Record]
    facts: Mapping[str, Any]
    toml: str = field(default="", repr=False)
    bounds: Sequence[Record] = ()


def table(columns: Sequence[Column]) -> Table:
    """Return the table for the terminal: what each party learns by its best attack, a column for each recipe."""
    drawn = Table(box=box.SIMPLE_HEAD, pad_edge=False, padding=(0, 1, 0, 0))
    drawn.add_column("who learns what", no_wrap=True)
    for title in (*(column.title for column in columns), "guessing"):
        drawn.add_column(title, no_wrap=True)
    party = None
    for first, *others in _best_findings(columns):
        if first["party"] != party:
            party = first["party"]
            drawn.add_row(Text(party, "bold"))
        found, measure = (first, *others), first["measure"].partition(", ")
        values = [
            Text(units.NOTHING if each is None else format_amount(each["value"], measure[2]), _finding_colour(each))
            for each in found
        ]
        drawn.add_row(f"  {first['target']}", *values, format_amount(first["chance"], measure[2]))
        how = _format_attack_name(first) if measure[2] else f"{first['attack']}, {measure[0]}"
        drawn.add_row(*[Text(text, "dim") for text in (f"    {how}", *map(format_interval, found))])
        if any(map(_format_privacy_limit, found)):
            drawn.add_row(
                *[Text(text, "dim") for text in ("    differential privacy allows", *map(_format_privacy_limit, found))]
            )
    return drawn


def _format_attack_name(each: Record) -> str:
    """Return the name of an attack, and how often it has recovered a sample exactly."""
    return f"{each['attack']}, {each['exact']} of {each['trials']} exact" if each.get("exact") else each["attack"]


def _finding_colour(each: Record | None) -> str:
    """Return "red" for a finding that leaks, "green" for one that does not, and "" for None."""
    return "" if each is None else "red" if each["leaks"] else "green"


def _best_findings(columns: Sequence[Column]) -> list[list[Any]]:
    """Return a row for each party, target and metric, holding the best attack's finding in each column.

    A changed recipe may average updates over different groups, so that it lacks the same target. Its best finding with
    the same party and metric is then used instead.
    """
    rows: dict[tuple[Any, ...], list[Any]] = {}
    for each in columns[0].findings:
        key = each["party"], each["target"], each["measure"]
        if key not in rows or _finding_strength(each) > _finding_strength(rows[key][0]):
            rows[key] = [each]
    for key, row in rows.items():
        for column in columns[1:]:
            alike = [each for each in column.findings if (each["party"], each["measure"]) == (key[0], key[2])]
            same = [each for each in alike if each["target"] == key[1]] or alike
            row.append(max(same, key=_finding_strength) if same else None)
    return list(rows.values())


def _finding_strength(each: Record) -> tuple[bool, float]:
    """Return a sort key that is largest for the strongest finding: leaks first, then by value."""
    return each["leaks"], each["value"]


def format_amount(value: float | None, unit: str) -> str:
    """Format a value with its unit."""
    if value is None:
        return units.NOTHING
    digits = f"{value:.0f}" if abs(value) >= 10 else f"{value:.2g}" if abs(value) >= 1 else f"{round(value, 3):g}"
    return f"{digits} {unit}" if unit else digits


def format_interval(each: Record | None) -> str:
    """Format the 95 % confidence interval of a finding, e.g. "[28, 34]"; "" if it has none."""
    if each is None or each["low"] is None or each["high"] is None:
        return ""
    return f"[{format_amount(each['low'], '')}, {format_amount(each['high'], '')}]"


def _format_privacy_limit(each: Record | None) -> str:
    """Format a finding's differential privacy bound, e.g. "at most 0.62"; "" if it has none."""
    return "" if each is None or each.get("limit") is None else f"at most {format_amount(each['limit'], '')}"


def summary(facts: Mapping[str, Any]) -> str:
    """Return a line with the number of simulated rounds and the test accuracy."""
    accuracy = "" if facts.get("accuracy") is None else f", test accuracy {facts['accuracy']:.4f}"
    return f"{facts['rounds']} of {facts['of']} rounds simulated{accuracy}"


def verdict(column: Column) -> str:
    """Return a sentence on what each party learns better than by guessing."""
    found: dict[str, dict[str, None]] = {}
    for each in column.findings:
        if each["leaks"]:
            found.setdefault(each["party"], {})[each["target"]] = None
    if not found:
        return "no attack was better than guessing; stronger ones may exist"
    return "; ".join(f"{party} learns {', '.join(targets)}" for party, targets in found.items())


def conclusion(columns: Sequence[Column], advice: str) -> str:
    """Return a sentence or two on whether the recipe leaks, what to change, and the cost in accuracy.

    Args:
        advice: the changes, as TOML.
    """
    before = columns[0]
    if not _has_leaks(before):
        return "Nothing needs to be changed: no attack was better than guessing."
    if not advice:
        return f"This recipe reveals training data: {verdict(before)}. No known change helps here."
    tables = " and ".join(f"[{name}]" for name in dict.fromkeys(_TABLE.findall(advice)))
    text = f"This recipe reveals training data: {verdict(before)}. Apply the changes to {tables} below"
    if len(columns) == 1:
        return f"{text}; `--compare` shows how much they help, and what they cost."
    after = columns[1]
    left = f"then, {verdict(after)}" if _has_leaks(after) else "then, no attack is better than guessing"
    old, new = (each.facts.get("accuracy") for each in columns)
    if old is None or new is None:
        return f"{text}: {left}."
    price = f"cost accuracy: {new:.4f} instead of" if new < old else f"cost no accuracy: {new:.4f}, previously"
    return f"{text}: {left}. They {price} {old:.4f}."


_TABLE = re.compile(r"^\[+([\w.]+)\]+", re.MULTILINE)


def _has_leaks(column: Column) -> bool:
    return any(each["leaks"] for each in column.findings)


def write(title: str, columns: Sequence[Column], advice: str, notes: Sequence[str], to: Path) -> Path:
    """Write the audit's HTML report, and return its path.

    Args:
        advice: what to change in the recipe, as TOML.
        notes: further remarks, as plain text.
    """
    best = _best_findings(columns)
    page = render_page(
        title,
        "analyses/privacy_audit/templates/page.html",
        columns=columns,
        lead=[f"{each.title}: {summary(each.facts)}" for each in columns],
        leaks=_has_leaks(columns[0]),
        conclusion=conclusion(columns, advice),
        best=[_format_table_row(row) for row in best],
        every=[(column.title, [_format_table_row([each]) for each in column.findings]) for column in columns],
        bounds=[_plot_bounds(column) for column in columns if column.bounds],
        recovered=[(f"{row[0]['party']}: {row[0]['target']}", _captioned_recoveries(columns, row)) for row in best],
        mark=_style_recovered_values,
        png=_png_data_url,
        advice=advice,
        notes=notes,
    )
    return write_text_file(page, to)


def _plot_bounds(column: Column) -> Picture:
    """Plot the measured membership inference attack together with the bounds that hold for all attacks."""
    figure, names = (
        empty_figure(height=110 + 34 * len(column.bounds)),
        [html.escape(each["name"]) for each in column.bounds],
    )
    for kind, colour, symbol in (
        ("lower bound", COLOURS[2], "triangle-right"),
        ("attack", COLOURS[1], "circle"),
        ("upper bound", COLOURS[0], "triangle-left"),
    ):
        own = [(name, each) for name, each in zip(names, column.bounds, strict=True) if each["kind"] == kind]
        if own:
            figure.add_scatter(
                x=[each["value"] for _, each in own],
                y=[name for name, _ in own],
                error_x={
                    "type": "data",
                    "symmetric": False,
                    "array": [each["high"] - each["value"] for _, each in own],
                    "arrayminus": [each["value"] - each["low"] for _, each in own],
                },
                mode="markers",
                name=kind,
                marker={"color": colour, "symbol": symbol, "size": 12},
            )
    figure.update_xaxes(title_text="success probability; 0.5 by guessing", range=[0.48, 1.02])
    figure.update_yaxes(categoryorder="array", categoryarray=names[::-1], automargin=True)
    conditions = "; ".join(f"{each['name']}: {each['condition']}" for each in column.bounds)
    is_limited = any(each["kind"] == "upper bound" for each in column.bounds)
    missing = "" if is_limited else " Without noise for differential privacy, no upper bound below 1 is known."
    reading = (
        "How often an attack on the final model can tell a training sample from another one. The best attack does at"
        f" least as well as the lower bounds, and no attack does better than the upper ones.{missing} Conditions:"
        f" {conditions}."
    )
    heads = ("", "kind", "success probability", "at least", "at most")
    rows = [
        (each["name"], each["kind"], *(f"{each[key]:.3g}" for key in ("value", "low", "high")))
        for each in column.bounds
    ]
    return Picture(f"Membership inference and its bounds, {column.title}", figure, reading, numbers=[heads, *rows])


def _format_table_row(row: Sequence[Any]) -> list[str | Styled]:
    """Format corresponding findings, one per recipe, as a row of the HTML table."""
    first = row[0]
    measure, _, unit = first["measure"].partition(", ")
    line = [first["party"], first["target"], _format_attack_name(first), measure]
    for each in row:
        kind = "leak" if each is not None and each["leaks"] else "safe"
        value = units.NOTHING if each is None else format_amount(each["value"], unit)
        limit = f" ({_format_privacy_limit(each)} by differential privacy)" if _format_privacy_limit(each) else ""
        line.append(Styled(f"{value} {format_interval(each)}{limit}", kind))
    return [*line, format_amount(first["chance"], unit)]


def _captioned_recoveries(columns: Sequence[Column], row: Sequence[Any]) -> list[tuple[str, Record]]:
    """Return the findings of a row that have recovered samples, each with its caption."""
    found = zip(columns, row, strict=True)
    return [(_caption(column, each), each) for column, each in found if each is not None and "samples" in each]


def _caption(column: Column, each: Record) -> str:
    """Return a finding's caption: the column's title, the target, the attack and the measured value."""
    measure, _, unit = each["measure"].partition(", ")
    return f"{column.title}: {each['target']}, by {each['attack']}, {measure} {format_amount(each['value'], unit)}"


def _style_recovered_values(finding: Record, true: Mapping[str, str], recovered: Mapping[str, str]) -> Iterator[Styled]:
    """Yield the values of a recovered table row, each styled as wrong, correct but guessable, or leaked."""
    for name, value in recovered.items():
        guessed = not finding["leaks"] or value == finding["samples"].get("frequent", {}).get(name)
        yield Styled(value, "wrong" if value != true.get(name) else "right" if guessed else "leak")


def _png_data_url(pixels: str, shape: Sequence[int]) -> str:
    """Return an image as a data URL.

    Args:
        pixels: bytes in base64, in the order of the shape.
        shape: channels (1 or 3), height, width.
    """
    from PIL import Image

    values = np.frombuffer(base64.b64decode(pixels), np.uint8).reshape(shape)
    file = BytesIO()
    Image.fromarray(values[0] if len(values) == 1 else values.transpose(1, 2, 0)).save(file, "PNG")
    return f"data:image/png;base64,{base64.b64encode(file.getvalue()).decode()}"

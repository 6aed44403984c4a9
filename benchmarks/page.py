"""Write the benchmark pages from the stored results, `benchmarks/results/*.json`.

`docs/benchmarks.md` is the summary, and `docs/benchmarks/` has a page for each topic. The heading of a section is the
first line of a benchmark's docstring. A paragraph of the docstring that begins with "Reading:" explains the tables.
Each figure with a `row` is a cell; see `figures.figure`.
"""

from __future__ import annotations

import ast
import json
import math
import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from benchmarks.support.paths import RESULTS, ROOT, find_scripts
from benchmarks.support.terms import define_terms
from benchmarks.support.topics import TOPICS, Topic, is_timed

DOCS = ROOT / "docs"
_SUMMARY = """\
# Benchmarks

| topic | main findings |
| --- | --- |
{rows}

Below each table stand its command, machine and commit. Run the command in the repository's root; `make bench` runs a
quick form of all. Absolute paths in a command, such as that of another system's `python`, are cut to their last part.

All timings come from an otherwise idle machine, and depend on its processor; so do speed-ups on slow links, where DDP
waits for the link and Quorate for the processor. Ratios are medians of alternating runs. Slow networks are shaped
network namespaces on one machine, and need root. Nothing was measured on a real GPU.

A full run stores its figures in `benchmarks/results/`, from which `python -m benchmarks.page` writes these pages.
"""


def render_pages() -> dict[Path, str]:
    """Return the text of the summary and of each topic's page, by path."""
    rows = [f"| [{topic.title}](benchmarks/{topic.page}) | {topic.findings} |" for topic in TOPICS]
    pages = {DOCS / "benchmarks" / topic.page: _render_topic(topic) for topic in TOPICS}
    return {DOCS / "benchmarks.md": _SUMMARY.format(rows="\n".join(rows)), **pages}


def _render_topic(topic: Topic) -> str:
    sections = filter(None, map(_render_section, topic.benchmarks))
    introduction = (
        "The [summary](../benchmarks.md) explains how the figures are measured, [Methods](../methods.md) the"
        " algorithms, and the [glossary](../glossary.md) other terms.\n"
    )
    return "\n".join([f"# {topic.title}\n", introduction, *sections])


def _render_section(name: str) -> str:
    """Return the heading, explanation and tables of a benchmark; "" if it has no stored tables."""
    path = RESULTS / f"{name}.json"
    runs = [run for run in json.loads(path.read_text()) if _tables(run)] if path.exists() else []
    for run in [run for run in runs if is_timed(run["command"]) and not run["idle"]]:
        print(f"left out, as the machine was not idle: {run['command']}")
        runs.remove(run)
    if not runs:
        return ""
    heading, reading = _read_docstring(find_scripts()[name])
    shown = [(text, run) for run in _drop_repeated_cells(runs) if (text := _tables(run))]
    tables = [f"{text}\n{_caption(run)}\n" for text, run in shown]
    cells = "".join(text for text, _ in shown)
    reading = " ".join(filter(None, [reading, *define_terms(cells, reading), *_explain_notation(cells, reading)]))
    return "\n".join([f"## {heading}\n", *([f"{reading}\n"] if reading else []), *tables])


def _explain_notation(tables: str, reading: str) -> list[str]:
    """Return sentences on the brackets and empty cells of a section's tables, unless its own text explains them."""
    notes = []
    if re.search(r"\[-?\d", tables) and "brackets" not in reading.lower():
        notes.append("A figure with brackets is a median, with the lower and upper quartile of the measurements.")
    if "|  |" in tables and "empty" not in reading.lower():
        notes.append("An empty cell does not apply, or was not measured.")
    return notes


def _drop_repeated_cells(runs: Sequence[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
    """Return the runs, oldest first, without the cells that a later run has measured again."""

    def locate(figure: Mapping[str, Any]) -> tuple[str, ...]:
        return tuple(figure.get(key, "") for key in ("table", "row", "column"))

    newest = {locate(each): run for run in runs for each in run["figures"]}
    return [{**run, "figures": [each for each in run["figures"] if newest[locate(each)] is run]} for run in runs]


def _read_docstring(path: Path) -> tuple[str, str]:
    """Return the first line of a benchmark's docstring, and its paragraph on how to read the figures."""
    paragraphs = (ast.get_docstring(ast.parse(path.read_text())) or path.stem).split("\n\n")
    reading = next((each for each in paragraphs if each.startswith("Reading:")), "")
    reading = " ".join(reading.removeprefix("Reading:").split())
    return " ".join(paragraphs[0].split()).rstrip("."), reading[:1].upper() + reading[1:]


def _tables(run: Mapping[str, Any]) -> str:
    """Return all tables of a run."""
    shown = [each for each in run["figures"] if each.get("row")]
    if not shown:
        return ""
    texts = []
    for title in dict.fromkeys(each.get("table", "") for each in shown):
        cells = [each for each in shown if each.get("table", "") == title]
        columns = list(dict.fromkeys(each.get("column", "") for each in cells))
        found = {(each["row"], each.get("column", "")): cell(each) for each in cells}
        lines = [[title, *(column or "measured" for column in columns)]] + [
            [row, *(found.get((row, column), "") for column in columns)]
            for row in dict.fromkeys(each["row"] for each in cells)
        ]
        texts.append("\n".join(_line(line) for line in (lines[0], ["---"] * len(lines[0]), *lines[1:])) + "\n")
    return "\n".join(texts)


def _caption(run: Mapping[str, Any]) -> str:
    """Return the command, machine, commit and date of a run."""
    versions = ", ".join(f"{name} {version}" for name, version in run["versions"].items())
    machine = f"{run['processor']}, {run['cores']} cores, {versions}"
    return f"`{run['command']}` ({machine}; commit {run['commit']}, {run['date']})"


def _line(cells: Iterable[str]) -> str:
    return "| " + " | ".join(each.replace("|", "\\|") for each in cells) + " |"


def cell(figure: Mapping[str, Any]) -> str:
    """Return a figure as a table shows it."""
    if figure.get("text"):
        return str(figure["text"])
    value, unit = figure["value"], figure.get("unit", "")
    between = "" if not unit or unit == "x" else " "
    spread = figure.get("quartiles")
    brackets = "" if spread is None else f" [{', '.join(number(each) for each in (spread[0], spread[-1]))}]"
    return f"{number(value)}{between}{unit}{brackets}"


def number(value: float | str | None) -> str:
    """Return a number with three significant digits, without an exponent where it is readable."""
    if value is None or isinstance(value, str):
        return str(value or "-")
    if isinstance(value, int):
        return f"{value:,}"
    if value == 0 or not math.isfinite(value):
        return f"{value:g}"
    if not 1e-4 <= abs(value) < 1e7:
        return f"{value:.1e}"
    digits = max(0, 2 - math.floor(math.log10(abs(value))))
    text = f"{value:,.{digits}f}"
    return text.rstrip("0").rstrip(".") if "." in text and abs(value) >= 100 else text


def main() -> None:
    """Write all pages."""
    for path, text in render_pages().items():
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)


if __name__ == "__main__":
    main()

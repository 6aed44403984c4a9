"""Write the benchmark pages from the stored results, `benchmarks/results/*.json`.

`docs/benchmarks.md` is the summary, and `docs/benchmarks/` has a page for each topic. `support/topics.py` lists each
page's questions. The paragraph of a benchmark's docstring that begins with "Reading:" explains its tables.
Each figure with a `row` is a cell; see `figures.figure`.
"""

from __future__ import annotations

import ast
import json
import math
import re
from collections.abc import Iterable, Mapping, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

from benchmarks.support.paths import RESULTS, ROOT, find_scripts, module_name
from benchmarks.support.topics import TOPICS, Section, is_timed

DOCS = ROOT / "docs"
_SUMMARY = """\
# Benchmarks

| topic | main findings |
| --- | --- |
{rows}

## Reading the tables

- Each benchmark ran on one machine, and timings on an otherwise idle one. Nothing was measured on a real GPU.
- *Emulated* links are shaped network namespaces between real processes; loopback is no network at all. *Simulated*
  times come from the simulator's clock.
- `5 [4, 6]` is a median with its quartiles, and `5 (4 to 6)` a mean of seeds with their range. Both are rounded to
  their spread. An empty cell does not apply, or was not measured.
- 2NN is an MLP with two hidden layers of 200 units. [Methods](methods.md) lists the algorithms, and the
  [glossary](glossary.md) other terms.

## Repeating a benchmark

Each section ends with its command, machine and commits. Its file in `benchmarks/results/` has each run's arguments,
versions and date, and the figures that the page leaves out. Run the command in the repository's root; emulated links
need root. `make bench` runs a quick form of all, and `python -m benchmarks.page` writes these pages.

Timings and speed-ups depend on the machine:

{machines}
"""
_NUMBER = r"-?\d+(?:,\d{3})*(?:\.\d+)?"
_WITH_SPREAD = re.compile(rf"({_NUMBER})[^\d\[(]* [\[(]({_NUMBER})(?:,| to) ({_NUMBER})[\])]")

Run = Mapping[str, Any]
Cells = dict[tuple[str, str, str], str]  # by table, row and column


def render_pages() -> dict[Path, str]:
    """Return the text of the summary and of each topic's page, by path."""
    runs = {section: _load_runs(section.benchmark) for topic in TOPICS for section in topic.sections}
    machines = sorted({_describe_machine(run) for each in runs.values() for run in each})
    summary = _SUMMARY.format(
        rows="\n".join(f"| [{topic.title}](benchmarks/{topic.page}) | {topic.findings} |" for topic in TOPICS),
        machines="\n".join(f"{index}. {machine}" for index, machine in enumerate(machines, 1)),
    )
    pages = {DOCS / "benchmarks.md": summary}
    for topic in TOPICS:
        heading = f"# {topic.title}\n\nSee [how to read the tables](../benchmarks.md#reading-the-tables).\n"
        sections = [_render_section(each, runs[each], machines) for each in topic.sections if runs[each]]
        pages[DOCS / "benchmarks" / topic.page] = "\n".join([heading, *sections])
    return pages


def _load_runs(name: str) -> list[Run]:
    """Return a benchmark's stored runs that have tables, oldest first, without timings of a busy machine."""
    path = RESULTS / f"{name}.json"
    if not path.exists():
        return []
    runs = []
    for run in json.loads(path.read_text()):
        if not any(each.get("row") for each in run["figures"]):
            continue
        if is_timed(run["command"]) and not run["idle"]:
            print(f"left out, as the machine was not idle: {run['command']}")
        else:
            runs.append(run)
    return runs


def _render_section(section: Section, runs: Sequence[Run], machines: Sequence[str]) -> str:
    """Return a question with its explanation, tables and source. A later run's cell replaces an earlier one."""
    cells: Cells = {}
    sources = {}
    for run in runs:
        for figure in run["figures"]:
            place = (figure.get("table", ""), figure.get("row", ""), figure.get("column", ""))
            is_omitted = any(fnmatchcase(name, pattern) for name in place for pattern in section.omit)
            if figure.get("row") and not is_omitted:
                cells[place] = cell(figure, section.digits)
                sources[place] = run
    script = find_scripts()[section.benchmark]
    tables = [_render_table(title, cells) for title in dict.fromkeys(title for title, _, _ in cells)]
    used = sorted({str(machines.index(_describe_machine(run)) + 1) for run in sources.values()})
    commits = dict.fromkeys(run["commit"] for run in sources.values())
    caption = f"`python -m {module_name(script)}` (machine {', '.join(used)}; {', '.join(commits)})"
    return "\n\n".join([f"## {section.question}", _read_explanation(script), *tables, caption]) + "\n"


def _read_explanation(script: Path) -> str:
    """Return the paragraph of a benchmark's docstring on how to read the figures."""
    paragraphs = (ast.get_docstring(ast.parse(script.read_text())) or "").split("\n\n")
    reading = next((each for each in paragraphs if each.startswith("Reading:")), "")
    return " ".join(reading.removeprefix("Reading:").split())


def _render_table(title: str, cells: Cells) -> str:
    rows = dict.fromkeys(row for table, row, _ in cells if table == title)
    columns = dict.fromkeys(column for table, _, column in cells if table == title)
    header = [title, *(column or "measured" for column in columns)]
    body = [[row, *(cells.get((title, row, column), "") for column in columns)] for row in rows]
    return "\n".join(_line(line) for line in (header, ["---"] * len(header), *body))


def _describe_machine(run: Run) -> str:
    return f"{run['processor']}, {run['cores']} cores"


def _line(cells: Iterable[str]) -> str:
    return "| " + " | ".join(each.replace("|", "\\|") for each in cells) + " |"


def cell(figure: Mapping[str, Any], digits: int = 3) -> str:
    """Return a figure as a table shows it; `digits` are the significant digits of one without a spread."""
    if figure.get("text"):
        return _round_text(str(figure["text"]))
    unit = figure.get("unit", "")
    if unit not in ("", "x"):
        unit = f" {unit}"
    spread = figure.get("quartiles")
    if spread is None:
        return number(figure["value"], digits) + unit
    value, low, high = _round_to_spread(figure["value"], spread[0], spread[-1])
    return f"{value}{unit} [{low}, {high}]"


def _round_text(text: str) -> str:
    """Round a text such as "3.96 (3.80 to 4.10)" to its spread, and leave any other as it is."""
    match = _WITH_SPREAD.fullmatch(text)
    if match is None:
        return text
    rounded = iter(_round_to_spread(*(float(each.replace(",", "")) for each in match.groups())))
    return re.sub(_NUMBER, lambda _: next(rounded), text)


def _round_to_spread(value: float, low: float, high: float) -> list[str]:
    """Round all three to the first digit of half their spread, but keep two or three significant digits."""
    if low == high or not math.isfinite(high - low):
        return [number(each) for each in (value, low, high)]
    resolution = max((high - low) / 2, abs(value) / 100)
    if value:
        resolution = min(resolution, abs(value) / 10)
    decimals = max(0, -math.floor(math.log10(resolution)))
    return [f"{each:,.{decimals}f}" for each in (value, low, high)]


def number(value: float | str | None, digits: int = 3) -> str:
    """Return a number with its fraction rounded to `digits` significant digits, and an exponent only if needed."""
    if value is None or isinstance(value, str):
        return str(value or "-")
    if isinstance(value, int):
        return f"{value:,}"
    if value == 0 or not math.isfinite(value):
        return f"{value:g}"
    if not 1e-4 <= abs(value) < 1e7:
        return f"{value:.1e}"
    decimals = max(0, digits - 1 - math.floor(math.log10(abs(value))))
    text = f"{value:,.{decimals}f}"
    return text.rstrip("0").rstrip(".") if "." in text and abs(value) >= 100 else text


def main() -> None:
    """Write all pages."""
    for path, text in render_pages().items():
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)


if __name__ == "__main__":
    main()

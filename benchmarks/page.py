"""Write the benchmark pages from the stored results, `benchmarks/results/*.json`.

`docs/benchmarks.md` is the summary, and `docs/benchmarks/` has a page for each topic. `support/topics.py` lists each
page's questions. A benchmark's docstring explains its tables, from "Reading:" to its end. Each figure with a `row` is a
cell; see `figures.figure`. Stored plots are drawn into `docs/benchmarks/plots/`.

The page of workloads is made from the docstrings of their classes: a description, and then lines such as "Steps: 700",
each of which becomes a column. The files are parsed and not imported, so that the pages need neither PyTorch nor data.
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

from benchmarks.support.drawing import draw
from benchmarks.support.paths import BENCHMARKS, RESULTS, ROOT, find_scripts, module_name
from benchmarks.support.topics import TOPICS, WORKLOADS, Section, is_timed

DOCS = ROOT / "docs"
PLOTS = DOCS / "benchmarks" / "plots"
_SUMMARY = """\
# Benchmarks

| topic | main findings |
| --- | --- |
{rows}

The [workloads](benchmarks/workloads.md) are the small trainings on which `split_work` is measured.

## Reading the tables

Each benchmark ran on one machine, and timings on an otherwise idle one. Nothing was measured on a real GPU.
*Emulated* links connect real processes through network namespaces whose rate and delay are limited. *Loopback* means
that the processes communicate within the machine, without such a limit. *Simulated* times come from the simulator's
clock, so they follow from the speeds and links that the simulator was given.

A cell holds one number, and its spread if that is known. `5 [4, 6]` is a median with its quartiles, and `5 (4 to 6)` is
a mean of seeds with their range. Both are rounded to their spread. An empty cell does not apply, or was not measured.

2NN is an MLP with two hidden layers of 200 units. [Methods](methods.md) lists the algorithms, and the
[glossary](glossary.md) other terms.

### Speed-up

The speed-up is the time that one machine needs for a script, divided by the time that several machines need for the
same script. It includes the start and the end of the distributed run. A speed-up of 3 means that a run of 60 minutes
ends after 20. "Times fewer steps" is the same ratio for optimizer steps, and so leaves out the time for communication.

A speed-up is only useful if the model is [as good](#as-good), so the tables show both.

### Budget

A link's budget is the number of bits that it carries during one training step, for each trained parameter. With
100 Mbit/s, steps of one second and 25 million parameters, the budget is 4 bits. An uncompressed gradient needs 32.
"At 4 bits" means that each machine's link has this budget. The benchmarks give small models proportionally slow links,
so that they face the same shortage as a large model on a real link.

### As good

Each workload has a *metric*, such as the loss or the error rate on held-out data. Lower is better. A model is as good
as one machine's if its metric, averaged over its seeds, does not exceed a *limit*. The limit is the higher of two
values:

- The worst metric of one machine's three seeds. A smaller difference could be chance.
- One machine's mean metric with 90 % of the steps. A smaller difference is worth less than a tenth of the training.

To save runs, a benchmark stops at the first value that the model meets. For one seed of real processes, it first tries
one machine's run with the same seed. Beside a "yes", the limit shown can therefore be stricter than the full one, and
it can differ between the rows of one workload.

The column "change from the limit" is metric / limit - 1, so a positive change is not as good. It is not the change from
one machine's *mean*, which is usually higher. The column "limit" of the
[panel](benchmarks/slow-links.md#is-the-model-as-good-with-any-optimizer) shows how far the limit lies above that mean.
A row with one seed has no spread, and another seed may reverse a close verdict.

## Repeating a benchmark

Each section ends with its command, machine and commits. Its file in `benchmarks/results/` has each run's arguments,
versions and date, and the figures that the page leaves out. A figure holds for the commit named, and later commits may
give another. Run the command in the repository's root; emulated links
need root. `make bench` runs a quick form of all, and `python -m benchmarks.page` writes these pages.

Timings and speed-ups depend on the machine:

{machines}
"""
_WORKLOADS = """\
# Workloads

These trainings measure `split_work` on the page on [slow links](slow-links.md). They are small, so that two cores can
play eight machines. Each is written for one machine, and keeps its batch size, learning rate and schedule on several.

"Steps" are the optimizer steps of one machine, and "batch" is the number of samples in each. The metric is computed on
held-out data, and lower is better. "Warm-up, linear" means that the learning rate rises during the first 6 % of the
steps, and then falls linearly to 0. "Two drops" multiplies it by 0.2 after 60 % and again after 90 % of the steps.
"Exponential" lets it fall to a twentieth. "Small MNIST" has 14 x 14 pixels.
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
    pages[DOCS / "benchmarks" / "workloads.md"] = _render_workloads()
    return pages


def list_plots() -> dict[Path, Mapping[str, Any]]:
    """Return the data of all plots that the pages show, by the path of their picture."""
    runs = [run for topic in TOPICS for section in topic.sections for run in _load_runs(section.benchmark)]
    return {PLOTS / f"{name}.svg": plot for name, plot in _find_plots(runs).items()}


def _find_plots(runs: Iterable[Run]) -> dict[str, Mapping[str, Any]]:
    """Return the newest plot of each name."""
    return {each["plot"]["name"]: each["plot"] for run in runs for each in run["figures"] if "plot" in each}


def _render_workloads() -> str:
    """Return the page of workloads. The workloads of a file that have the same fields share a table."""
    parts = [_WORKLOADS.rstrip()]
    for title, name in WORKLOADS.items():
        path = BENCHMARKS / "support" / f"{name}.py"
        parts += [f"## {title}", _read_explanation(path)]
        tables: dict[tuple[str, ...], Cells] = {}
        for workload, fields in read_workloads(path).items():
            cells = tables.setdefault(tuple(fields), {})
            for column, text in fields.items():
                cells["workload", f"`{workload}`", column] = text
        parts += [_render_table("workload", cells) for cells in tables.values()]
    return "\n\n".join(parts) + "\n"


def read_workloads(path: Path) -> dict[str, dict[str, str]]:
    """Return the description and the fields of each class in a file whose docstring has fields, by workload name."""
    workloads = {}
    for node in ast.parse(path.read_text()).body:
        if not isinstance(node, ast.ClassDef):
            continue
        description, _, rest = (ast.get_docstring(node) or "").partition("\n\n")
        fields = {key.lower(): text for key, text in re.findall(r"^(\w+): (.+)$", rest, re.MULTILINE)}
        if fields:
            name = "-".join(re.findall(r"[A-Z][a-z]*", node.name)).lower()
            workloads[name] = {"description": " ".join(description.split()), **fields}
    return workloads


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
            is_omitted = any(_matches(name, section.omit) for name in place)
            if figure.get("row") and not is_omitted:
                cells[place] = cell(figure, section.digits)
                sources[place] = run
    script = find_scripts()[section.benchmark]
    titles = [title for title, _, _ in cells]
    leading = [title for pattern in section.first for title in titles if fnmatchcase(title, pattern)]
    tables = []
    for title in dict.fromkeys([*leading, *titles]):
        remark = "; one seed" if _matches(title, section.one_seed) else ""
        tables.append(_render_table(title, cells, remark, sort_rows=_matches(title, section.sort)))
    used = sorted({str(machines.index(_describe_machine(run)) + 1) for run in sources.values()})
    commits = dict.fromkeys(run["commit"] for run in sources.values())
    caption = f"`python -m {module_name(script)}` (machine {', '.join(used)}; {', '.join(commits)})"
    pictures = [f"![{plot['description']}]({PLOTS.name}/{name}.svg)" for name, plot in _find_plots(runs).items()]
    return "\n\n".join([f"## {section.question}", _read_explanation(script), *pictures, *tables, caption]) + "\n"


def _matches(name: str, patterns: Iterable[str]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)


def _read_explanation(script: Path) -> str:
    """Return the paragraphs of a file's docstring from "Reading:" on, each as one line."""
    docstring = ast.get_docstring(ast.parse(script.read_text())) or ""
    _, _, reading = docstring.partition("\nReading:")
    return "\n\n".join(" ".join(paragraph.split()) for paragraph in reading.split("\n\n"))


def _render_table(title: str, cells: Cells, remark: str = "", sort_rows: bool = False) -> str:
    rows = list(dict.fromkeys(row for table, row, _ in cells if table == title))
    if sort_rows:
        rows.sort(key=lambda row: row.partition(": ")[0].casefold())
    columns = dict.fromkeys(column for table, _, column in cells if table == title)
    header = [title + remark, *(column or "measured" for column in columns)]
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
    """Round a text such as "3.96 (3.80 to 4.10)" to its spread, and leave any other as it is.

    A change with a sign is left, too: it may lie near zero, where its own size says nothing about its precision.
    """
    match = _WITH_SPREAD.fullmatch(text)
    if match is None or text.startswith("-"):
        return text
    rounded = iter(_round_to_spread(*(float(each.replace(",", "")) for each in match.groups())))
    # The stored text is rounded already, so further digits would be made up.
    return re.sub(_NUMBER, lambda given: min(next(rounded), given[0], key=_count_decimals), text)


def _count_decimals(number: str) -> int:
    return len(number.partition(".")[2])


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
    """Write all pages and plots."""
    for path, text in render_pages().items():
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
    for path, plot in list_plots().items():
        draw(plot, path)


if __name__ == "__main__":
    main()

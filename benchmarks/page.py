"""Write docs/benchmarks.md from the stored results, `benchmarks/results/*.json`.

The heading of a section is the first line of a benchmark's docstring. A paragraph of the docstring that begins with
"Reading:" stands below the tables. Each figure with a `row` is a cell; see `figures.figure`.
"""

from __future__ import annotations

import ast
import json
import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from benchmarks.support.paths import RESULTS, ROOT, find_scripts

PAGE = ROOT / "docs" / "benchmarks.md"
TOPICS: Mapping[str, Sequence[str]] = {
    "Slow links": (
        "pairs",
        "skewed_data",
        "two_sites",
        "slow_links",
        "overlap",
        "frameworks",
        "transformer",
        "hot_path",
        "selection",
        "wire",
        "collectives",
        "unequal_links",
        "diloco_table",
    ),
    "Accuracy": ("papers", "accuracy", "periods", "easgd", "batch_norm", "convex", "comparisons"),
    "Diagnosis": ("diagnosis",),
    "The simulator": ("fidelity", "simulator", "growth", "consensus", "advice", "advice_on_networks"),
    "Real processes": ("server", "staleness", "churn", "random_machines", "kill_and_resume", "own_projects"),
    "Large models": (
        *("plain_loop", "frozen_weights", "billion", "memory_forecast", "click_streams"),
        "pipeline_speed",
        "pipelines",
        "sharded_memory",
        "sharded_sites",
        "placement",
        "serving",
        "language_machines",
        "corpus_memory",
    ),
    "Federations": (
        "federated_speed",
        "backward_passes",
        "federated_scale",
        "fedavg_table",
        "federation",
        "large_rounds",
        "flower",
        "volunteers",
        "tables",
        "table_reading",
        "three_sites",
        "language_sites",
        "attending_sites",
        "long_federation",
    ),
    "Studies of several sites": ("cohort", "heart", "regressions", "intervals"),
    "Robustness": (
        *("defences", "aggregators", "attacks_on_vectors", "equivocation"),
        *("draco", "draco_same", "draco_table", "blind_vote", "reactive"),
    ),
    "Proofs and audits": (
        *("proofs", "forgeries", "rounding", "fuzz_proofs", "audits"),
        *("encrypted_forgeries", "encrypted_costs", "encrypted_hospitals"),
    ),
    "Privacy": (
        *(
            "secure_aggregation",
            "drop_outs",
            "homomorphic",
            "private_prediction",
            "two_party_prediction",
            "differential_privacy",
        ),
        *("membership", "gradient_inversion", "distance_correlation", "nopeek"),
    ),
}
"""Benchmarks in the order of the page; others follow at its end."""
_BEGINNING = """\
# Benchmarks

Each section answers one question, with a script of `benchmarks/`, which has a folder for each topic. Run the command
below a table in the repository's root. `make bench` runs all scripts in a quick form, and prints which figures reach
what is asked of them. Full runs store their figures in `benchmarks/results/`, from which `python -m benchmarks.page`
makes this page.

Ratios are medians of alternating runs; brackets hold the lower and upper quartile. Shaped networks are network
namespaces of one machine, and need root. Where a caption names no machine, it is: {machine}.
"""


def page() -> str:
    """Return the text of the page."""
    stored = {path.stem: json.loads(path.read_text()) for path in sorted(RESULTS.glob("*.json"))}
    usual = Counter(_machine(run) for runs in stored.values() for run in runs if _tables(run)).most_common(1)
    machine = usual[0][0] if usual else ""
    placed = {name for names in TOPICS.values() for name in names}
    topics = {**TOPICS, "Others": [name for name in stored if name not in placed]}
    parts = [_BEGINNING.format(machine=machine)]
    for topic, names in topics.items():
        sections = [_section(name, stored[name], machine) for name in names if name in stored]
        if any(sections):
            parts += [f"## {topic}\n", *filter(None, sections)]
    return "\n".join(parts)


def _section(name: str, runs: Iterable[Mapping[str, Any]], usual: str) -> str:
    """Return question, tables and explanation of a benchmark; "" if it has no tables.

    Args:
        usual: the machine that captions don't name.
    """
    tables = [f"{text}\n{_caption(run, usual)}\n" for run in runs if (text := _tables(run))]
    if not tables:
        return ""
    question, reading = _described(find_scripts()[name])
    return "\n".join([f"### {question}\n", *tables, *([f"{reading}\n"] if reading else [])])


def _described(path: Path) -> tuple[str, str]:
    """Return the first line of a benchmark's docstring, and how its figures are to be read."""
    paragraphs = (ast.get_docstring(ast.parse(path.read_text())) or path.stem).split("\n\n")
    reading = next((each for each in paragraphs if each.startswith("Reading:")), "")
    reading = " ".join(reading.removeprefix("Reading:").split())
    return " ".join(paragraphs[0].split()), reading[:1].upper() + reading[1:]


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
        lines = [[title, *columns]] + [
            [row, *(found.get((row, column), "") for column in columns)]
            for row in dict.fromkeys(each["row"] for each in cells)
        ]
        texts.append("\n".join(_line(line) for line in (lines[0], ["---"] * len(lines[0]), *lines[1:])) + "\n")
    return "\n".join(texts)


def _caption(run: Mapping[str, Any], usual: str) -> str:
    """Return command, date, and the machine if it is not the usual one."""
    machine, busy = _machine(run), ", beside other work" if run["idle"] is False else ""
    return f"`{run['command']}`, {run['date']}{'' if machine == usual else f', {machine}'}{busy}"


def _machine(run: Mapping[str, Any]) -> str:
    versions = ", ".join(f"{name} {version}" for name, version in run["versions"].items())
    return f"{run['processor']}, {run['cores']} cores, {versions}"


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
    """Write the page."""
    PAGE.write_text(page())


if __name__ == "__main__":
    main()

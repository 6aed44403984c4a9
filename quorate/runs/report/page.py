"""The report: one HTML file on one run, or on several side by side, that opens without a network.

The policy in the head forbids every request, so a page stays offline whatever is written into it.
"""

from __future__ import annotations

import itertools
import os
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from markupsafe import Markup
from plotly.offline import get_plotlyjs

from quorate.core import units
from quorate.core.errors import QuorateError
from quorate.core.own_inputs import protect_inputs, require_no_input
from quorate.runs.report import additions, diagnosis, energy
from quorate.runs.report.figures import Picture, curves, pictures
from quorate.runs.report.markup import Styled, macros, render
from quorate.runs.report.run_record import RunRecord, line_names, load, unique_run_names
from quorate.runs.report.table import Cell, columns, describe_selection, results
from quorate.runs.report.target import Target, draw_time_to_target
from quorate.runs.report.theme import SCRIPT, STUDY_STYLE, STYLE

if TYPE_CHECKING:
    from quorate.runs.report.study.sections import StudySections
    from quorate.runs.report.trade_offs import Finding

FACTS = ("recipe", "task", "program", "engine", "workers", "parameters", "seed", "batching")
VERSIONS = ("quorate", "torch", "python", "started")


def write_report(
    folders: Sequence[Path], to: Path, target: Target | None = None, leaks: Sequence[Finding] = ()
) -> Path:
    """Write the report of one or several runs and return its path.

    Args:
        folders: run folders; several are compared.
        to: the HTML file; it is replaced atomically.
        target: a metric and its level; the report compares what each run needed to reach it.
        leaks: the leakage findings of each run, if they were audited.

    Raises:
        QuorateError: if a folder is no run folder or damaged, or the file can't be written.
    """
    if not folders:
        raise QuorateError("a report needs at least one run folder", "quorate report RUN...")
    records = [load(folder) for folder in folders]
    text = _render_report(records, target, leaks)
    with protect_inputs(folders, [to]):
        return write_text_file(text, Path(to))


def write_text_file(text: str, to: Path) -> Path:
    """Write a text file, such as a page, atomically, and return its path.

    Raises:
        QuorateError: if it can't be written.
    """
    if to.is_dir():
        raise QuorateError(f"`{to}` is a folder", f"name a file, for example `{to / 'report.html'}`")
    require_no_input(to)
    temporary = to.with_name(f".{to.name}.{os.getpid()}.part")
    try:
        to.parent.mkdir(parents=True, exist_ok=True)
        try:
            temporary.write_text(text, encoding="utf-8", errors="replace")
            os.replace(temporary, to)
        finally:
            temporary.unlink(missing_ok=True)
    except OSError as error:
        raise QuorateError(f"the report can't be written to `{to}`: {error.strerror}") from error
    return to


def _render_report(records: Sequence[RunRecord], target: Target | None, leaks: Sequence[Finding]) -> str:
    """Render the HTML page for one run, or the page that compares several runs."""
    labels = unique_run_names(records)
    runs = [_run_template_values(record, label) for record, label in zip(records, labels, strict=True)]
    style = Markup()
    if any(run["study"] for run in runs):
        style = Markup(STUDY_STYLE)
    page = partial(render_page, template="runs/report/templates/report.html", runs=runs, study_style=style)
    if len(records) > 1:
        tables = _render_comparison_tables(records, target, leaks)
        figures = _draw_comparison(records, labels, target, leaks)
        return page(f"{len(records)} runs compared", tables=tables, pictures=figures)
    (record,) = records
    recipe = _format_fact(record, "recipe")
    if record.is_regression:
        study = runs[0]["study"]
        title = study.title if study else f"Run of {recipe}"
        return page(title, charts=False, costs=_list_costs(record))
    return page(
        f"{recipe} · {labels[0]}",
        cards=_cards(record),
        baselines=Markup(diagnosis.baselines(record)),
        curves=curves(records, labels),
        energy=_energy_section(records),
    )


def _render_comparison_tables(
    records: Sequence[RunRecord], target: Target | None, leaks: Sequence[Finding]
) -> list[str]:
    """Render the HTML tables that compare several runs: results, costs, energy and leakage."""
    tables = [_results_section(records, target), _machine_costs_section(records), _energy_section(records)]
    if leaks:
        for title, heads, *rest in leaks[0].tables(records, leaks):
            headings = [Markup(head) for head in heads]
            tables.append(_section_of_cells(Markup(title), headings, *rest))
    return tables


def _draw_comparison(
    records: Sequence[RunRecord], labels: list[str], target: Target | None, leaks: Sequence[Finding]
) -> list[Picture | None]:
    """Draw the figures that compare several runs: trade-offs, time to the target, and learning curves."""
    from quorate.runs.report.trade_offs import trade_offs  # every run writes a report, and few compare

    time_to_target = None
    if target is not None:
        time_to_target = draw_time_to_target(records, labels, target)
    return [trade_offs(records, labels, leaks), time_to_target, curves(records, line_names(records))]


def _run_template_values(record: RunRecord, label: str) -> dict[str, Any]:
    """Return the values that the report's template shows for one run."""
    facts = {}
    for key in FACTS + VERSIONS:
        heading = key
        if key == "workers" and record.federated:
            heading = "clients"
        facts[heading] = _format_fact(record, key)
    return {
        "record": record,
        "label": label,
        "summary": _summary(record),
        "verdict": Markup(diagnosis.verdict(record)),
        "facts": facts,
        "digest": record.result.parameters_sha256,
        "tables": Markup("".join(additions.tables(record))),
        "pictures": _pictures(record),
        "study": _render_study(record),
    }


def _render_study(record: RunRecord) -> StudySections | None:
    """Render the report sections of a run's `study.json`; return None if the run has no such file."""
    if not (record.folder / "study.json").exists():
        return None
    from quorate.runs.report.study.sections import render_sections  # imports torch

    return render_sections(record)


def _list_costs(record: RunRecord) -> dict[str, str]:
    """Return the rounds, bytes and wall time of a regression, formatted and by label."""
    result = record.result
    return {
        "rounds of the fit": units.count(result.steps),
        "bytes sent": units.size(result.bytes),
        "wall time of the fit": units.seconds(result.wall_seconds),
    }


def _summary(record: RunRecord) -> str:
    """Describe a run in a few words: its program, number of workers and engine."""
    program = _format_fact(record, "program")
    engine = _format_fact(record, "engine")
    number = _format_fact(record, "workers")
    noun = "client" if record.federated else "worker"
    if number != "1":
        noun += "s"
    return f"{program} with {number} {noun} on {engine}"


def _cards(record: RunRecord) -> list[tuple[str, str]]:
    """Return (label, value) of the key figures that are shown at the top of a single run's report."""
    cards = []
    for column in columns(None, record.federated):
        value = column.get(record)
        if column.title == "accuracy" and value is None:
            continue
        cards.append((column.full, column.write(value)))
    return cards


def _results_section(records: Sequence[RunRecord], target: Target | None) -> str:
    """Render the HTML section with the table that compares the runs' results, and its caption."""
    heads, rows = results(records, target)
    caption = (
        "★ marks the best of the finished runs. The last column shows the first digits of the parameters' SHA-256: if"
        " they are equal, two runs have bit-identical models. Clock: the time of the run, virtual in simulations; wall:"
        " the time of the real machines; waiting: the percentage of their time that the workers waited."
    )
    if target is not None:
        caption += f" Until, sent: the clock, and the bytes sent, when the run first reached {target}."
    if len({record.virtual for record in records}) > 1:
        caption += " Clocks are not ranked: some are virtual, some are wall time."
    for note in describe_selection(records):
        caption += f" {note}."
    return _section_of_cells("Results", heads, rows, caption)


def _machine_costs_section(records: Sequence[RunRecord]) -> str:
    """Return the HTML table of the costs per client and server; "" if they are unknown."""
    from quorate.runs.report import machine_costs

    rows = machine_costs.cells(records)
    if not rows:
        return ""
    return _section_of_cells("Costs of a client", machine_costs.TITLES, rows, machine_costs.READING)


def _energy_section(records: Sequence[RunRecord]) -> str:
    """Return the HTML table of the runs' energy; "" if it is unknown."""
    heads, rows = energy.results(records)
    if not rows:
        return ""
    return _section_of_cells("Energy", heads, rows, energy.READING)


def _section_of_cells(
    title: str, heads: Sequence[str], rows: Sequence[Sequence[Cell]], caption: str, kind: str = "best"
) -> str:
    """Return an HTML table with its caption; marked cells get the CSS class `kind`, "best" or "leak"."""
    styled = [[_style_cell(cell, kind) for cell in row] for row in rows]
    return Markup(macros().table_section(title, heads, styled, [caption]))


def _style_cell(cell: Cell, kind: str) -> Styled | str:
    """Return a cell's text, with the CSS class `kind` if the cell is marked."""
    if not cell.best:
        return cell.text
    if kind == "best":
        return Styled("★ " + cell.text, kind)
    return Styled(cell.text, kind)


def _pictures(record: RunRecord) -> Iterator[Picture]:
    """Yield a run's optional figures, and the figures of its workers; a regression has none."""
    if record.is_regression:
        return
    yield from additions.pictures(record)
    if record.trace is None:
        why = "There is no trace, and so no figures of the workers: the run was stopped before it wrote one."
        yield Picture("The workers", None, why)
    else:
        yield from pictures(record.trace, virtual=record.virtual, federated=record.federated)


def render_figure(picture: Picture, numbers: Iterator[int]) -> str:
    """Render a figure as an HTML section with its caption and data table; `numbers` yields the page's plot ids."""
    if picture.figure is None:
        return str(macros().figure(picture))
    data = Markup(script_safe_json(picture.figure.to_json(engine="json")))
    return str(macros().figure(picture, f"plot-{next(numbers)}", data))


def _format_fact(record: RunRecord, key: str) -> str:
    """Format an entry of a run's `run.json` for display."""
    value = record.facts.get(key)
    if key in ("workers", "parameters") and isinstance(value, int):
        return units.count(value)
    if value is None:
        return units.NOTHING
    return str(value)


# The frame of the page

POLICY = "default-src 'none'; script-src 'unsafe-inline'; style-src 'unsafe-inline'; img-src data: blob:"
_TEMPLATE = "runs/report/templates/page.html"


def render_page(title: str, template: str = _TEMPLATE, charts: bool = True, **values: Any) -> str:
    """Render a stored page, with plotly.js if it has `charts`.

    The default template takes a `lead` below the title, and `content`, a list of `Markup` and `Picture`. Templates
    that extend it can use the shared macros as `parts`, and insert a picture with `figure(picture)`.
    """
    numbers = itertools.count(1)
    library = ""
    script = ""
    if charts:
        library = get_plotlyjs().replace("</script", "<\\/script")
        script = SCRIPT
    values |= {"policy": Markup(POLICY), "style": Markup(STYLE), "library": Markup(library), "script": Markup(script)}
    return render(template, title=title, figure=lambda picture: Markup(render_figure(picture, numbers)), **values)


def script_safe_json(text: str) -> str:
    """Return JSON that is safe inside a script element: nothing in it can end the element or begin a comment."""
    for character in "<>&\u2028\u2029":
        text = text.replace(character, f"\\u{ord(character):04x}")
    return text

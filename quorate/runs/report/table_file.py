"""The results of several runs as a file for a paper or a spreadsheet: LaTeX, Markdown or CSV."""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from quorate.core import units
from quorate.core.errors import RecipeError
from quorate.core.own_inputs import protect_inputs
from quorate.core.terminal import escape_line
from quorate.runs.report.page import write_text_file
from quorate.runs.report.run_record import RunRecord, load, unique_run_names
from quorate.runs.report.table import Cell, columns, describe_selection, results
from quorate.runs.report.target import Target

if TYPE_CHECKING:
    import polars

_LATEX = {each: f"\\{each}" for each in "&%$#_{}"} | {
    "\\": r"\textbackslash{}", "~": r"\textasciitilde{}", "^": r"\textasciicircum{}", "<": r"\textless{}",
    ">": r"\textgreater{}", "µ": r"\textmu{}", units.NOTHING: "--", "±": r"$\pm$",
}  # fmt: skip
_MARKDOWN = {"|": r"\|", "\\": r"\\", "*": r"\*", "_": r"\_", "<": "&lt;", "[": r"\[", "`": r"\`"}
_FORMULA = re.compile(r"[\t\r\n]|[\s\x00]*+[-=+@\uff0b\uff0d\uff1d\uff20]")  # also in full width, and after blanks
_NEGATIVE_NUMBER = re.compile(r"-[0-9]+(?:\.[0-9]+)?(?:[eE][-+]?[0-9]+)?")  # which is no formula


def require_format(path: Path) -> None:
    """Reject a path that does not end in .tex, .md or .csv.

    Raises:
        RecipeError: with the supported formats.
    """
    if path.suffix not in _FORMATS:
        raise RecipeError(f"a table can't be written to `{path}`", f"`{path.with_suffix('.tex')}`, or .md or .csv")


def write(folders: Sequence[Path], to: Path, target: Target | None = None) -> Path:
    """Write the results table of run folders, and return the file's path; its extension selects the format.

    Raises:
        QuorateError: if a folder is no run folder, or the file can't be written.
    """
    require_format(to)
    with protect_inputs(folders, [to]):
        return write_text_file(_FORMATS[to.suffix]([load(folder) for folder in folders], target), to)


def as_text(cell: str) -> str:
    """Escape a CSV cell with a leading apostrophe if a spreadsheet would execute it as a formula."""
    return f"'{cell}" if _FORMULA.match(cell) and not _NEGATIVE_NUMBER.fullmatch(cell) else cell


def as_text_column(cells: polars.Series) -> polars.Series:
    """Escape each cell of a column that a spreadsheet would execute as a formula; see `as_text`."""
    is_number = cells.str.contains(f"^{_NEGATIVE_NUMBER.pattern}$").fill_null(False)
    return cells.zip_with(is_number, cells.str.replace(f"^(?:{_FORMULA.pattern})", "'${0}"))


def csv_text(rows: Iterable[Iterable[object]]) -> str:
    """Format rows as CSV, with all texts escaped so that none becomes a formula or breaks its row; see `as_text`."""
    line, lines = io.StringIO(), list[str]()
    writer = csv.writer(line, lineterminator="\r\n")  # only characters of the terminator are quoted
    for row in rows:
        line.seek(0)
        line.truncate()
        writer.writerow([as_text(cell) if isinstance(cell, str) else cell for cell in row])
        lines.append(line.getvalue().removesuffix("\r\n") + "\n")
    return "".join(lines)


def _results_as_csv(records: Sequence[RunRecord], target: Target | None) -> str:
    """Return the runs' results as CSV, at full precision, in seconds and bytes."""
    shown = columns(target, all(record.federated for record in records))
    signs: dict[Callable[[float | None], str], str] = {units.seconds: " (s)", units.size: " (B)"}
    ranges = [replace(column, title=f"{column.title}, at least", get=column.least) for column in shown if column.least]
    shown = (*shown, *ranges)
    rows: list[list[object]] = [["run", *(column.title + signs.get(column.write, "") for column in shown)]]
    for name, record in zip(unique_run_names(records), records, strict=True):
        rows.append([name, *(column.get(record) for column in shown)])
    return csv_text(rows)


def latex(heads: Sequence[str], rows: Sequence[Sequence[Cell]], notes: Sequence[str] = ()) -> str:
    """Return a table for LaTeX, with notes as comments below it; marked entries are bold."""
    lines = [" & ".join(_escape_text(head, _LATEX) for head in heads)]
    lines += [" & ".join(_format_cell(cell, _LATEX, r"\textbf{{{}}}") for cell in row) for row in rows]
    body = " \\\\\n".join([f"{lines[0]} \\\\ \\hline\n{lines[1]}", *lines[2:]])
    comments = "".join(
        f"% {_escape_text(note, {'^': _LATEX['^']})}\n" for note in notes
    )  # TeX reads ^^M as a line's end
    return f"\\begin{{tabular}}{{l{'r' * (len(heads) - 1)}}}\n{body}\n\\end{{tabular}}\n{comments}"


def markdown(heads: Sequence[str], rows: Sequence[Sequence[Cell]], notes: Sequence[str] = ()) -> str:
    """Return a table for Markdown, with notes as paragraphs below it; marked entries are bold."""
    lines = [heads, ["---", *["---:"] * (len(heads) - 1)]]
    lines += [[_format_cell(cell, _MARKDOWN, "**{}**") for cell in row] for row in rows]
    paragraphs = "".join(f"\n{_escape_text(note, _MARKDOWN)}\n" for note in notes)
    return "".join(f"| {' | '.join(line)} |\n" for line in lines) + paragraphs


_FORMATS: dict[str, Callable[[Sequence[RunRecord], Target | None], str]] = {
    ".tex": lambda records, target: latex(*_without_hash(records, target), describe_selection(records)),
    ".md": lambda records, target: markdown(*_without_hash(records, target), describe_selection(records)),
    ".csv": _results_as_csv,
}


def _without_hash(records: Sequence[RunRecord], target: Target | None) -> tuple[list[str], list[list[Cell]]]:
    """Return the headings and rows of the results table without the column of the parameters' hash."""
    heads, rows = results(records, target)
    return heads[:-1], [row[:-1] for row in rows]


def _escape_text(text: str, signs: dict[str, str]) -> str:
    """Escape text with `escape_line`, then replace each character that is a key of `signs`."""
    return "".join(signs.get(character, character) for character in escape_line(text))


def _format_cell(cell: Cell, signs: dict[str, str], mark: str) -> str:
    """Escape a cell's text, and wrap it in the format string `mark` if it is the best of its column."""
    text = _escape_text(cell.text, signs)
    return mark.format(text) if cell.best else text

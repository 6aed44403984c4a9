"""The command that shows how a table is read, or which tokens of a file a language model learns."""

from __future__ import annotations

import re
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import typer
from rich.table import Table

from quorate.cli.declarations import Command
from quorate.cli.options import Json, out_console
from quorate.core.errors import RecipeError, RunError
from quorate.core.files import quote_path, to_json, write_atomically
from quorate.core.terminal import escape_line

if TYPE_CHECKING:
    from quorate.tasks.language.preview import Preview

_OF_LANGUAGE = (".json", ".jsonl", ".ndjson", ".arrow")


@Command("Plan", 6, "show how a table is read, or which tokens are learnt")
def data(
    file: Annotated[
        Path,
        typer.Argument(
            help="`.csv`, `.tsv`, `.xlsx`, `.xls`, `.ods`, `.parquet`, `.dta`, `.sav`, `.zsav`, `.sas7bdat` or `.xpt`;"
            " with --model, any file of `language_model`."
        ),
    ],
    write: Annotated[
        bool, typer.Option("--write", help="Write `site.toml` beside the file, to correct how columns are read.")
    ] = False,
    sheet: Annotated[str, typer.Option(help="Sheet of a workbook; default: the largest.", show_default=False)] = "",
    encoding: Annotated[str, typer.Option(help="Encoding of a text file; default: detected.", show_default=False)] = "",
    as_json: Json = False,
    model: Annotated[
        str,
        typer.Option(
            help="Show which tokens this language model learns: its name, its folder, or `gpt`.", show_default=False
        ),
    ] = "",
    length: Annotated[int, typer.Option(min=1, help="With --model: `length` of the task.")] = 256,
    format: Annotated[
        Literal["auto", "text", "chat", "completion", "alpaca", "tokens"],
        typer.Option(help="With --model: `format` of the task."),
    ] = "auto",
    column: Annotated[str, typer.Option(help="With --model: `column` of the task.")] = "text",
    prompt: Annotated[str, typer.Option(help="With --model: `prompt` of the task.", show_default=False)] = "",
    separator: Annotated[
        str, typer.Option(help="With --model: `separator` of the task; \\n is a newline.", show_default=False)
    ] = "",
    show: Annotated[int, typer.Option(min=0, help="With --model: the number of documents to print.")] = 3,
) -> None:
    """Show how the columns of a table are read, and what is left out: kind, range or categories, missing values.

    With --model, show which tokens of texts or chats the task `language_model` learns.
    """
    if not model:
        is_language = file.name.lower().removesuffix(".gz").endswith(_OF_LANGUAGE) or any(file.glob("data-*.arrow"))
        if is_language or (length, format, column, prompt, separator, show) != (256, "auto", "text", "", "", 3):
            raise RecipeError(
                "which tokens are learnt depends on the language model", f"quorate data {quote_path(file)} --model NAME"
            )
        _show_table(file, write, sheet, encoding, as_json)
        return
    if write or sheet or encoding:
        raise RecipeError(
            "--write, --sheet and --encoding are for the columns of a table", "leave out --model, or them"
        )
    from quorate.tasks.language.formats import Selection
    from quorate.tasks.language.preview import preview_file
    from quorate.tasks.language_model import load_tokens

    selection, between = Selection(format, column, prompt), separator.replace("\\n", "\n")
    _show_tokens(file, preview_file(file, selection, between, load_tokens(model), length, show), as_json)


def _show_tokens(file: Path, found: Preview, as_json: bool) -> None:
    """Print token counts, notes and examples.

    Example lines get a margin, so that they can't pass for the command's output.
    """
    print(escape_line(f"{file}: {found.documents:,} documents, {found.tokens:,} tokens, {found.learnt:,} are learnt"))
    for note in found.notes:
        print(escape_line(note))
    for where, tokens, runs in found.examples:
        shown = sum(len(each.tokens) for each in runs)
        print(f"\n{escape_line(where)}: {tokens:,} tokens" + (f", the first {shown:,}" if shown < tokens else ""))
        for run in runs:
            margin = f"{'LEARNT' if run.learnt else 'context':>9} {len(run.tokens):>5}"
            for number, line in enumerate(re.findall(r"[^\n]*\n|[^\n]+", run.text) or [""]):
                print(f"{margin[:9] if number else margin:15} | {escape_line(line)}")
    if as_json:
        examples = [each._asdict() | {"runs": [run._asdict() for run in each.runs]} for each in found.examples]
        print(to_json(found._asdict() | {"examples": examples}))


def _show_table(file: Path, write: bool, sheet: str, encoding: str, as_json: bool) -> None:
    """Print how each column of a table is read, and write `site.toml` if requested."""
    import tomli_w

    from quorate.tasks.columns.description import describe_column, site_file
    from quorate.tasks.columns.site_files import read_site_file
    from quorate.tasks.columns.tables import SITE, read_rows

    folder, rows = file.parent, read_rows(file.parent, file.name, sheet, encoding)
    found = [describe_column(each) for each in rows.columns.values()]
    table = Table("column", "read as", "values", "missing", "note", box=None, pad_edge=False, header_style="")
    for each in found:
        missing = str(each.missing) if each.missing else ""
        table.add_row(*map(escape_line, (each.name, each.kind, each.values, missing, each.note)))
    out_console.print(f"{file}: {len(rows):,} rows", markup=False)
    for note in rows.notes:
        out_console.print(escape_line(note))
    out_console.print(table)
    if write:
        where = folder / SITE
        if where.exists():
            raise RunError(f"`{where}` exists already", "correct it, or delete it and type the command again")
        content = tomli_w.dumps(site_file(rows.columns.values(), read_site_file(folder / SITE)))
        write_atomically(where, content.encode())
        out_console.print(
            f"written: {where}; correct what is wrong, and check with: quorate data {quote_path(file)}", markup=False
        )
    if as_json:
        print(to_json({"rows": len(rows), "notes": rows.notes, "columns": [each._asdict() for each in found]}))

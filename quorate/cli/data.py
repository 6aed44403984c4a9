"""The command that shows how a table is read."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer
from rich.table import Table

from quorate.cli.declarations import Command
from quorate.cli.options import Json, out_console
from quorate.core.errors import RunError
from quorate.core.files import to_json, typed, write_atomically
from quorate.core.terminal import escape_line


@Command("Plan", 6, "show how the columns of a table are read")
def data(
    file: Annotated[Path, typer.Argument(help="`.csv`, `.tsv`, `.xlsx`, `.xls`, `.ods` or `.parquet`.")],
    write: Annotated[
        bool, typer.Option("--write", help="Write `site.toml` beside the file, to correct how columns are read.")
    ] = False,
    sheet: Annotated[str, typer.Option(help="Of a workbook; default: the largest.", show_default=False)] = "",
    encoding: Annotated[str, typer.Option(help="Of a file of text; default: it is found.", show_default=False)] = "",
    as_json: Json = False,
) -> None:
    """Show how the columns of a table are read, and what is left out: kind, range or categories, missing values."""
    import tomli_w

    from quorate.tasks.columns.description import described, site_file
    from quorate.tasks.columns.tables import SITE, read_rows, site_settings

    folder, rows = file.parent, read_rows(file.parent, file.name, sheet, encoding)
    found = [described(each) for each in rows.columns.values()]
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
        content = tomli_w.dumps(site_file(rows.columns.values(), site_settings(folder)))
        write_atomically(where, content.encode())
        out_console.print(
            f"written: {where}; correct what is wrong, and check with: quorate data {typed(file)}", markup=False
        )
    if as_json:
        print(to_json({"rows": len(rows), "notes": rows.notes, "columns": [each._asdict() for each in found]}))

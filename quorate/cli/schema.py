"""The command that writes the JSON Schema of recipes."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from quorate.cli.declarations import Command
from quorate.cli.options import err_console, out_console
from quorate.core.files import require_replaceable, write_json


@Command("Plan", 9, "write the JSON Schema of recipes, for editors")
def schema(out: Annotated[Path, typer.Option(help="The file to write.")] = Path("recipe.schema.json")) -> None:
    """Write the JSON Schema of recipes, for editors with Taplo, such as VS Code with Even Better TOML."""
    from quorate.runs.recipe.json_schema import recipe_schema

    if not (out.is_file() and b'"title": "Recipe of Quorate ' in out.read_bytes()[:200]):  # an earlier schema
        require_replaceable(out)
    write_json(out, recipe_schema(lambda text: err_console.print(text, markup=False)))
    out_console.print(f"schema: {out}", markup=False)
    out_console.print(f"begin a recipe in the same folder with the line  #:schema ./{out.name}", markup=False)

"""The `quorate flower ...` commands, which run recipes as Flower apps."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from quorate.cli.declarations import Command
from quorate.cli.options import RecipeFile, out_console

app = typer.Typer(no_args_is_help=True)


@Command("Train with others", 3, "run a recipe on Flower")
@app.callback()
def flower() -> None:
    """Run recipes on Flower."""


@app.command()
def init(
    where: Annotated[Path, typer.Argument(metavar="FOLDER", help="The app's folder.", show_default=False)],
    recipe: RecipeFile,
    out: Annotated[
        Path | None, typer.Option(help="Run folder on the SuperLink's machine. Default: a folder in runs/.")
    ] = None,
) -> None:
    """Create a Flower app folder from a recipe, for `flwr run`."""
    from quorate.runs.flower.project import write_app
    from quorate.runs.recipe.recipe import load

    chosen = load(recipe)
    chosen.require_training("Flower")
    write_app(where, chosen, out or Path("runs") / f"{chosen.name}-flower")
    out_console.print(f"set -a; . {where}/flower.env; set +a", markup=False)
    out_console.print(f"flwr run {where} CONNECTION --stream", markup=False)

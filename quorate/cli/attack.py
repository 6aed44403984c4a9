"""The command `quorate attack`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from quorate.cli.declarations import Command
from quorate.cli.options import Data, Json, RecipeFile, Seed, err_console, out_console, progress_bar
from quorate.core import processors
from quorate.core.files import to_json

_REASONS = 3  # failed runs whose reasons are printed


@Command("Check privacy and security", 2, "try all attacks against a recipe and other defences")
def attack(
    recipe: RecipeFile,
    attacks: Annotated[
        list[str] | None, typer.Option("--attack", help="An attack to try, may be repeated; default: all.")
    ] = None,
    defences: Annotated[
        list[str] | None,
        typer.Option("--defence", help="An aggregator to compare with, may be repeated; default: all."),
    ] = None,
    partitions: Annotated[
        list[str] | None,
        typer.Option("--partition", help='A partition of the data, e.g. "dirichlet 0.3"; may be repeated.'),
    ] = None,
    out: Annotated[
        Path | None, typer.Option(help="Folder; default: attacks/RECIPE. Finished runs in it are reused.")
    ] = None,
    processes: Annotated[int | None, typer.Option(min=1, help="Parallel runs; default: one per core.")] = None,
    data: Data = None,
    seed: Seed = None,
    as_json: Json = False,
) -> None:
    """Run a recipe under every attack, with its own defence, plain averaging and other defences, as a table."""
    from quorate.runs import run as runs
    from quorate.studies import attack_matrix
    from quorate.studies import attack_report as drawing

    chosen = runs.load_recipe(recipe, seed, None)
    cells, skipped = attack_matrix.plan(chosen, attacks, defences, partitions)
    where = out or Path("attacks") / chosen.name
    err_console.print(
        f"{len(cells)} runs; results in `{where}`; the same command resumes an interrupted table", markup=False
    )
    with progress_bar(len(cells), label="runs") as progress:
        tables = attack_matrix.run(
            cells,
            where,
            data,
            processes or processors.available(),
            lambda done, _: progress(done, {}) if progress is not None else None,
        )
    free, plain = attack_matrix.NO_ATTACK, attack_matrix.AVERAGING
    if as_json:
        print(to_json({"tables": tables, "skipped": skipped, "advice": drawing.advice(tables, free, plain)}))
    else:
        for place, rows in tables.items():
            out_console.print(drawing.table(place, rows, free, plain))
        out_console.print(drawing.advice(tables, free, plain)["sentence"], markup=False)
    failed = [each for rows in tables.values() for row in rows.values() for each in row.values() if "failed" in each]
    for each in failed[:_REASONS]:
        name = f"{each['attack']} against {each['defence']} ({each['partition']})"
        err_console.print(f"{name} failed: {each['failed']}", markup=False)
    for name, why in skipped.items():
        err_console.print(f"skipped: {name} {why}", markup=False)
    f, n = attack_matrix.byzantine_workers(chosen), chosen.plan(chosen.workers).trainers
    notes = [f"Skipped: {name} {why}." for name, why in skipped.items()]
    page = drawing.write(f"Attacks on {chosen.name}", tables, notes, where / "attacks.html", free, plain, f, n)
    (err_console if as_json else out_console).print(f"report: {page}", markup=False)

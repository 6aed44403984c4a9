"""The command `quorate audit`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from quorate.cli.declarations import Command
from quorate.cli.options import Data, Json, Seed, err_console, out_console, progress_bar
from quorate.core.files import to_json

_PARTS = 1000  # of the progress bar


@Command("Check privacy and security", 1, "measure leakage: what does a run reveal about the data?", quiet=True)
def audit(
    recipe: Annotated[
        Path,
        typer.Argument(help="A ready recipe, the path of a TOML file, or a finished run's folder.", show_default=False),
    ],
    out: Annotated[
        Path | None, typer.Option(help="Folder; default: audits/RECIPE. Finished parts in it are reused.")
    ] = None,
    compare: Annotated[bool, typer.Option("--compare", help="Audit the changed recipe, too, and show both.")] = False,
    data: Data = None,
    seed: Seed = None,
    as_json: Json = False,
    fresh: Annotated[bool, typer.Option("--fresh", help="Repeat attacks even if their findings are stored.")] = False,
) -> None:
    """Measure leakage: what a recipe's run reveals about the training data, and what to change."""
    from quorate.analyses.privacy_audit import comparison
    from quorate.analyses.privacy_audit import report as drawing

    subject = comparison.load_subject(recipe, seed, data)
    where = out or Path("audits") / subject.recipe.name
    err_console.print(f"results in `{where}`; the same command resumes an interrupted audit", markup=False)
    with progress_bar(_PARTS, label="audit") as bar:
        found = comparison.run(
            subject, where, compare, lambda share: bar(round(_PARTS * share), {}) if bar is not None else None, fresh
        )
    for column in found.columns:
        (err_console if as_json else out_console).print(
            f"{column.title}: {drawing.summary(column.facts)}", markup=False
        )
    if as_json:
        print(to_json(found.as_json()))
    else:
        out_console.print(drawing.table(found.columns))
        for column in found.columns:
            out_console.print(f"{column.title}: {drawing.verdict(column)}", markup=False)
        if found.advice:
            out_console.print(f"\nTo reveal less, change the recipe:\n\n{found.advice}\n", markup=False)
        out_console.print(drawing.conclusion(found.columns, found.advice), markup=False)
    for note in found.notes:
        err_console.print(note, markup=False)
    page = drawing.write(
        f"What {subject.recipe.name} reveals", found.columns, found.advice, found.notes, where / "audit.html"
    )
    (err_console if as_json else out_console).print(f"report: {page}", markup=False)

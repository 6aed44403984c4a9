"""The command that finds the cheapest way to train on some machines."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from quorate.cli.declarations import Command
from quorate.cli.options import Data, Json, Machines, RecipeFile, Seed, err_console, out_console, progress_bar
from quorate.core.files import quote_path, to_json

if TYPE_CHECKING:
    from quorate.analyses.advice.search import Advice

_PARTS = 1000  # of the progress bar


@Command("Plan", 3, "find the cheapest way to train on some machines", quiet=True)
def advise(
    recipe: RecipeFile,
    cluster: Machines = None,
    target: Annotated[
        str | None,
        typer.Option(
            help="accuracy=0.95, 'cost<=3' or steps=1000; default: what the recipe reaches as it is.",
            show_default=False,
        ),
    ] = None,
    least: Annotated[str, typer.Option(help="The cost to minimise: time, money, energy, bytes, co2.")] = "time",
    workers: Annotated[
        int | None, typer.Option(metavar="N", help="Number of workers, instead of the recipe's.")
    ] = None,
    all_machines: Annotated[
        bool,
        typer.Option("--all-machines", help="Keep all machines, even slow ones, because their data can't be moved."),
    ] = False,
    out: Annotated[
        Path | None,
        typer.Option(
            help="Folder for the advised recipe and the report; default: that of your recipe.", show_default=False
        ),
    ] = None,
    data: Data = None,
    seed: Seed = None,
    as_json: Json = False,
    fresh: Annotated[
        bool, typer.Option("--fresh", help="Repeat simulations even if their results are stored.")
    ] = False,
) -> None:
    """Find the cheapest way to train on some machines: strategies are simulated until they reach a target."""
    from quorate.analyses.advice import report as drawing
    from quorate.analyses.advice.advised_recipe import choose_output_path, write_recipe
    from quorate.analyses.advice.search import advise as search
    from quorate.analyses.advice.store import ADVICE
    from quorate.runs import run as runs

    chosen, place = runs.load_recipe(recipe, seed, workers, cluster), choose_output_path(recipe, out)
    try:
        with progress_bar(_PARTS, label="strategies") as bar:
            found = search(
                chosen,
                target,
                least,
                data,
                not all_machines,
                lambda share, measures: None if bar is None else bar(round(_PARTS * share), measures),
                fresh,
            )
    except KeyboardInterrupt:
        err_console.print(f"stopped; the same command continues from the results in `{ADVICE}`", markup=False)
        raise SystemExit(130) from None
    if not found.given:
        out_console.print(f"target: {found.goal}, which the recipe reaches as it is", markup=False)
    out_console.print(drawing.ranking_table(found))
    for line in [*drawing.describe_unranked(found), *drawing.explain_ranking(found)]:
        out_console.print(line, markup=False)
    written = write_recipe(found, place)
    out_console.print(f"written: {written}       run it: quorate run {quote_path(written)}", markup=False)
    out_console.print(f"report: {drawing.write(found, place.with_name(drawing.NAME))}", markup=False)
    if as_json:
        print(to_json(_advice_as_json(found, written)))


def _advice_as_json(found: Advice, written: Path) -> dict[str, Any]:
    """Return the target, the recipe's path, and each strategy's status and costs as a dict for JSON output."""
    strategies = [
        {
            "name": each.strategy.name,
            "status": each.status,
            "steps": each.steps,
            "seeds": each.seeds,
            **{name: each.costs.get(name) for name in ("time", "bytes", "energy", "money", "co2")},
            "why": each.why,
        }
        for each in found.outcomes
    ]
    facts = {"target": str(found.goal), "least": found.least, "recipe": str(written), "strategies": strategies}
    return facts | {
        "selected_on": found.selected_on,
        "reused": found.reused,
        "unidentified": found.unidentified or None,
    }

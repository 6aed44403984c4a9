"""The command `quorate attack`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any

import typer

from quorate.cli.compare import Mode
from quorate.cli.declarations import Command
from quorate.cli.options import Data, Json, RecipeFile, Seed, err_console, out_console, progress_bar
from quorate.core import processors
from quorate.core.files import to_json

_REASONS = 3  # distinct reasons of failed runs that are printed


@Command("Check privacy and security", 2, "try poisoning attacks against a recipe and other defences")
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
    seeds: Annotated[
        int,
        typer.Option(metavar="N", min=1, help="Runs of each attack and defence, with seeds counting up from --seed."),
    ] = 3,
    metric: Annotated[
        str | None, typer.Option(help="Metric to judge by; default: accuracy, else the task's first one, else loss.")
    ] = None,
    mode: Mode = None,
    out: Annotated[
        Path | None, typer.Option(help="Folder; default: attacks/RECIPE. Unchanged runs in it are reused.")
    ] = None,
    fresh: Annotated[bool, typer.Option("--fresh", help="Run everything again, and reuse no stored run.")] = False,
    processes: Annotated[int | None, typer.Option(min=1, help="Parallel runs; default: one per core.")] = None,
    data: Data = None,
    seed: Seed = None,
    as_json: Json = False,
) -> None:
    """Run a recipe under every poisoning attack, with its own defence, plain averaging and other defences.

    The success rate of `backdoor` counts as lost accuracy. With a metric such as `mse`, a diverged run scores as the
    untrained model.
    """
    from quorate.analyses import attack_advice, attack_matrix
    from quorate.analyses import attack_report as drawing
    from quorate.analyses.attack_scores import Criterion
    from quorate.runs import run as runs

    chosen = runs.load_recipe(recipe, seed, None)
    cells, skipped = attack_matrix.plan(chosen, attacks, defences, partitions, seeds)
    criterion = Criterion.for_recipe(chosen, data, metric, mode)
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
            fresh=fresh,
        )
    free, plain = attack_matrix.NO_ATTACK, attack_matrix.AVERAGING
    outcomes = [
        run for rows in tables.values() for row in rows.values() for cell in row.values() for run in cell["runs"]
    ]
    reused = sum(each["reused"] for each in outcomes)
    notes = [f"Skipped: {name} {why}." for name, why in skipped.items()] + _describe_failures(outcomes)
    if reused:
        notes.append(f"Reused {reused} of {len(outcomes)} runs from `{where}`; --fresh runs them again.")
    started = {each["partition"] for each in outcomes if "failed" not in each}
    shown = {place: rows for place, rows in tables.items() if place in started}
    if as_json:
        advice = attack_advice.summarize_advice(shown, free, plain, criterion)
        counts = {"seeds": sorted({cell.recipe.seed for cell in cells}), "runs": len(outcomes), "reused": reused}
        print(to_json({"tables": tables, "skipped": skipped, "advice": advice, **counts}))
    else:
        for place, rows in shown.items():
            out_console.print(drawing.matrix_table(place, rows, free, plain, criterion))
        found = attack_advice.judge(shown, free, plain, criterion)
        out_console.print(drawing.verdict_table(found))
        out_console.print(found.sentence, markup=False)
    for note in notes:
        err_console.print(note, markup=False)
    f, n = attack_matrix.byzantine_workers(chosen), chosen.plan(chosen.workers).trainers
    title = f"Attacks on {chosen.name}"
    page = drawing.write(title, shown, notes, where / "attacks.html", free, plain, f, n, criterion)
    (err_console if as_json else out_console).print(f"report: {page}", markup=False)


def _describe_failures(outcomes: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return a sentence for each of the first three reasons why runs failed, and one for the remaining runs."""
    by_reason: dict[str, list[Mapping[str, Any]]] = {}
    for each in outcomes:
        if "failed" in each:
            by_reason.setdefault(each["failed"], []).append(each)
    notes = [
        f"{len(runs)} runs failed, such as {runs[0]['attack']} against {runs[0]['defence']} ({runs[0]['partition']}):"
        f" {reason}."
        for reason, runs in list(by_reason.items())[:_REASONS]
    ]
    rest = sum(map(len, list(by_reason.values())[_REASONS:]))
    return notes + [f"{rest} more runs failed; --json has their reasons."] * bool(rest)

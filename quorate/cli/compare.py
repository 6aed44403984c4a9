"""The commands that compare recipes and runs, and values of a recipe's settings."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from quorate.cli.completion import complete_recipe, complete_setting
from quorate.cli.declarations import Command
from quorate.cli.extensions import extension
from quorate.cli.options import (
    INTERRUPTED,
    Data,
    Json,
    Machines,
    RecipeFile,
    Seed,
    Track,
    err_console,
    out_console,
    progress_bar,
)
from quorate.core.errors import RecipeError
from quorate.core.files import require_replaceable, to_json

if TYPE_CHECKING:
    from quorate.analyses.experiments.experiment import Experiment, Options

_PARTS = 1000  # of the progress bar
Workers = Annotated[int | None, typer.Option(metavar="N", help="Simulate N workers for every recipe.")]
Processes = Annotated[int | None, typer.Option(min=1, help="Runs at once; default: one per core.")]
Target = Annotated[
    str | None,
    typer.Option(help="Compare what each run takes to reach it, e.g. accuracy=0.95.", show_default=False),
]
Metric = Annotated[
    str | None,
    typer.Option(
        help="Metric to compare, with --seeds; with --target: steps, bytes or clock_seconds.", show_default=False
    ),
]
Mode = Annotated[
    str | None,
    typer.Option(
        metavar="min|max", help="Whether lower or higher values of the metric are better.", show_default=False
    ),
]
Fresh = Annotated[bool, typer.Option("--fresh", help="Repeat runs even if they are stored in runs/trials.")]
TableFile = Annotated[
    Path | None, typer.Option(help="Write the results to this file, too: .tex, .md or .csv.", show_default=False)
]


@Command("Plan", 2, "compare recipes or runs: accuracy, time, bytes, leakage", resumable=True)
def compare(
    recipes: Annotated[
        list[Path],
        typer.Argument(
            help="Recipes to simulate, or folders of runs.", show_default=False, autocompletion=complete_recipe
        ),
    ],
    seeds: Annotated[
        int | None, typer.Option(metavar="N", help="Run each recipe with N seeds, and test differences.", min=1)
    ] = None,
    tune: Annotated[
        list[str] | None,
        typer.Option(
            metavar="KEY=A,B,...",
            help="Choose a setting for each recipe, on validation data: optimizer.lr=0.01,0.1; may be repeated.",
            autocompletion=complete_setting,
        ),
    ] = None,
    tuning_seeds: Annotated[int, typer.Option(metavar="N", help="Runs for each value of --tune.", min=1)] = 3,
    simulate: Workers = None,
    cluster: Machines = None,
    target: Target = None,
    metric: Metric = None,
    mode: Mode = None,
    leakage: Annotated[
        bool, typer.Option("--leakage", help="Attack each run, too: what does it reveal about the training data?")
    ] = False,
    out: Annotated[Path, typer.Option(help="Where to write the HTML report.")] = Path("comparison.html"),
    table: TableFile = None,
    processes: Processes = None,
    data: Data = None,
    seed: Seed = None,
    as_json: Json = False,
    fresh: Fresh = False,
    track: Track = None,
) -> None:
    """Compare recipes or runs: accuracy, time, bytes, what each client has to do, and leakage."""
    _require_files(out, table)
    if seeds is None and not tune:
        if metric is not None:
            raise RecipeError("--metric is for comparisons by several seeds", "--seeds 5")
        if mode is not None and target is None:
            raise RecipeError("--mode is for a --target, or for comparisons by several seeds", "--seeds 5")
        _compare_single_runs(recipes, simulate, cluster, target, mode, leakage, out, table, data, seed, as_json, fresh)
        return
    if leakage or any(path.is_dir() for path in recipes):
        what = "--leakage compares" if leakage else "folders of runs are compared"
        raise RecipeError(f"{what} single runs, without --seeds and --tune", "name recipes, or leave these out")
    with _experiment(seeds, seed, simulate, cluster, data, processes, fresh) as options:
        from quorate.analyses.experiments import commands, variants
        from quorate.analyses.experiments.measure import parse_metric_options
        from quorate.runs.recipe.given import build_recipe_source

        sources = [build_recipe_source(path, {}) for path in recipes]
        grid = variants.parse(tune or [])
        found = commands.compare(sources, options, grid, parse_metric_options(target, metric, mode), tuning_seeds)
    names = ", ".join(row.name for row in found.rows)
    _show_experiment(found, f"Comparison of {names}", out, table, as_json)


@Command("Plan", 2, "try values of a recipe's settings, with several seeds")
def sweep(
    recipe: RecipeFile,
    values: Annotated[
        list[str],
        typer.Argument(
            metavar="KEY=A,B,...",
            help="optimizer.lr=0.01,0.1 program.name=local_sgd,gossip",
            autocompletion=complete_setting,
        ),
    ],
    seeds: Annotated[int, typer.Option(metavar="N", help="Runs of each combination.", min=1)] = 5,
    simulate: Workers = None,
    cluster: Machines = None,
    target: Target = None,
    metric: Metric = None,
    mode: Mode = None,
    out: Annotated[Path, typer.Option(help="Where to write the HTML report.")] = Path("sweep.html"),
    table: TableFile = None,
    processes: Processes = None,
    data: Data = None,
    seed: Seed = None,
    as_json: Json = False,
    fresh: Fresh = False,
    track: Track = None,
) -> None:
    """Run a recipe with each combination of some settings' values, and several seeds."""
    _require_files(out, table)
    with _experiment(seeds, seed, simulate, cluster, data, processes, fresh) as options:
        from quorate.analyses.experiments import commands, variants
        from quorate.analyses.experiments.measure import parse_metric_options
        from quorate.runs.recipe.given import build_recipe_source

        found = commands.sweep(
            build_recipe_source(recipe, {}), variants.parse(values), options, parse_metric_options(target, metric, mode)
        )
    _show_experiment(found, f"{recipe.stem} by {', '.join(found.rows[0].variant.settings)}", out, table, as_json)


def _require_files(out: Path, table: Path | None) -> None:
    """Refuse files that can't be written, before anything is run."""
    from quorate.runs.report import table_file

    require_replaceable(out)
    if table is not None:
        table_file.require_format(table)
        require_replaceable(table)


@contextmanager
def _experiment(
    seeds: int | None,
    seed: int | None,
    workers: int | None,
    cluster: Path | None,
    data: Path | None,
    processes: int | None,
    fresh: bool,
) -> Iterator[Options]:
    """Yield the `Options` of an experiment, with a progress bar; on Ctrl-C, say how to continue and exit."""
    from quorate.analyses.experiments import workers as pool

    pool.preload_module("quorate.analyses.experiments.trials")  # meanwhile, this process imports torch, too
    from quorate.analyses.experiments.experiment import Options
    from quorate.analyses.experiments.trials import TRIALS

    try:
        with _progress() as progress:
            yield Options(seeds or 5, seed or 0, workers, cluster, data, processes, progress, fresh)
    except KeyboardInterrupt:
        err_console.print(f"stopped; the same command continues from the runs in `{TRIALS}`", markup=False)
        raise SystemExit(INTERRUPTED) from None


@contextmanager
def _progress() -> Iterator[Callable[[int, int], None]]:
    """Yield a callback (done, total) that draws a progress bar of runs, and first prints their number."""
    with progress_bar(_PARTS, label="runs") as bar:
        announced = set[int]()

        def show(done: int, total: int) -> None:
            """Advance the progress bar, and print the number of runs whenever that total is new."""
            if total not in announced:
                announced.add(total)
                err_console.print(f"{total} runs, of which {done} are done already", markup=False)
            if bar is not None:
                bar(round(_PARTS * done / total), {})

        yield show


def _show_experiment(found: Experiment, title: str, out: Path, table: Path | None, as_json: bool) -> None:
    """Print an experiment's conclusions and table, and write its report and, if requested, its table file and JSON."""
    from quorate.analyses.experiments import conclusions, page, tables

    out_console.print(*conclusions.summarize(found), sep="\n", markup=False)
    out_console.print(tables.table(found))
    out_console.print(f"report: {page.write(found, title, out)}", markup=False)
    if table is not None:
        out_console.print(f"table:  {tables.write(found, table)}", markup=False)
    if as_json:
        print(to_json(tables.as_json(found)))


def _compare_single_runs(
    recipes: Sequence[Path],
    simulate: int | None,
    cluster: Path | None,
    target: str | None,
    mode: str | None,
    leakage: bool,
    out: Path,
    table: Path | None,
    data: Path | None,
    seed: int | None,
    as_json: bool,
    fresh: bool,
) -> None:
    """Simulate each recipe once, or read its run folder, and print and write the comparison of these runs."""
    from quorate.analyses.experiments.measure import parse_metric_options, require_direction
    from quorate.runs import run as runs
    from quorate.runs import run_folder
    from quorate.runs.report import energy, machine_costs, table_file
    from quorate.runs.report.page import write_report
    from quorate.runs.report.run_record import load
    from quorate.runs.report.table import comparison
    from quorate.runs.report.target import Target as Goal

    goal = None if target is None else Goal.parse(target, mode)
    chosen = [path if path.is_dir() else runs.load_recipe(path, seed, simulate, cluster) for path in recipes]
    if target is not None:
        require_direction(
            parse_metric_options(target, None, mode), [each for each in chosen if not isinstance(each, Path)], data
        )
    folders = []
    for each in chosen:
        if isinstance(each, Path):
            folders.append(each)
            continue
        with progress_bar(each.steps, label=each.name) as progress:
            folders.append(Path(runs.simulate(each, each.workers, None, data, progress)["run"]))
        out_console.print(f"run:    {folders[-1]}", markup=False)
    records = [load(each) for each in folders]
    goal = None if goal is None else goal.found_in(records)
    out_console.print(comparison(folders, goal))
    for costs in (machine_costs.table(records), energy.table(records)):
        if costs is not None:
            out_console.print(costs)
    found = extension("leakage")(folders, data, fresh) if leakage else []
    out_console.print(f"report: {write_report(folders, out, goal, found)}", markup=False)
    if table is not None:
        out_console.print(f"table:  {table_file.write(folders, table, goal)}", markup=False)
    if as_json:
        results = [run_folder.read(each)["result"] for each in folders]
        if leakage:
            results = [
                (result or {}) | {"leakage": each.as_json()} for result, each in zip(results, found, strict=True)
            ]
        print(to_json(results))

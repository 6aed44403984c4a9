"""Quorate from Python, in programs and notebooks: `quorate.run`, `simulate`, `compare`, `sweep`, `load`, `resume`.

result = quorate.run("first_run")  # a ready recipe, or the path of your own
result = quorate.run(task, program={"name": "local_sgd", "steps": 500})
result.accuracy, result.metrics, result.model, result.report
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from inspect import signature
from pathlib import Path
from typing import TYPE_CHECKING, Any

from quorate.core.errors import RecipeError
from quorate.runs import run_folder
from quorate.runs.progress import progress_bar, shown
from quorate.runs.recipe.given import Described, source_of
from quorate.runs.result import Run
from quorate.runs.run import resume as resume_run
from quorate.runs.run import start as run
from quorate.runs.trackers.selection import Track, use_trackers

if TYPE_CHECKING:
    from rich.table import Table

    from quorate.runs.report.target import Target
    from quorate.studies.experiments.experiment import Options
    from quorate.studies.experiments.results import Results


def simulate(what: Described, workers: int | None = None, **options: Any) -> Run:
    """Simulate a recipe or a task on a number of virtual workers; see `run` for the options."""
    return run(what, simulate=workers, **options)


def compare(
    *what: Described | Run,
    target: str | None = None,
    out: Path | str = "comparison.html",
    seeds: int | None = None,
    tune: Mapping[str, Sequence[Any]] | None = None,
    mode: str | None = None,
    track: Track = None,
    **options: Any,
) -> Table | Results:
    """Simulate recipes, and compare them and finished runs: accuracy, time, bytes, waiting.

    Args:
        target: e.g. "accuracy=0.95": what each run took to reach it.
        out: the file of the report.
        seeds: run each recipe with so many seeds, and test the differences.
        tune: values of settings, {"optimizer.lr": [0.01, 0.1]}, from which each recipe gets its best by runs on
            validation data.
        mode: "min" or "max", whether lower or higher values of the metric are better; None: as the metric declares.
        track: trackers, as in `run`, which receive the simulated runs as one group.
        options: of `run`, for all recipes; with seeds or tuning, those of `sweep`.

    Returns:
        A table, which a notebook draws, and `print` of `rich`; its caption names the report. With seeds or tuning,
        results as `sweep` returns them.
    """
    if seeds is not None or tune:
        from quorate.studies.experiments import commands
        from quorate.studies.experiments.measure import wanted
        from quorate.studies.experiments.results import Results

        if any(isinstance(each, Run) for each in what):
            raise RecipeError("a finished run has one seed, and can't be repeated with others", "give its recipe")
        chosen, tables, metric = _experiment(seeds or 5, options)
        sources = [source_of(each, tables) for each in what if not isinstance(each, Run)]
        with use_trackers(track, "compare"):
            found = commands.compare(sources, chosen, tune, wanted(target, metric, mode))
        return Results.of(found, "Comparison", Path(out))
    from quorate.runs.report.page import write_report
    from quorate.runs.report.run_record import load as load_record
    from quorate.runs.report.table import comparison
    from quorate.runs.report.target import Target

    goal = None if target is None else Target.parse(target, mode)
    if goal is not None:
        _require_direction(goal, [each for each in what if not isinstance(each, Run)], options)
    with use_trackers(track, "compare"):
        finished = [each if isinstance(each, Run) else run(each, **options) for each in what]
    folders = [each.folder for each in finished]
    goal = None if goal is None else goal.found_in([load_record(each) for each in folders])
    table = comparison(folders, goal)
    report = write_report(folders, Path(out), goal)
    table.caption = f"{table.caption}\nreport: {report}" if table.caption else f"report: {report}"
    return table


def _require_direction(target: Target, what: Sequence[Described], options: Mapping[str, Any]) -> None:
    """Ask for the direction of a target's metric, if it is unknown, before anything is trained."""
    from quorate.runs.recipe.recipe import resolve
    from quorate.studies.experiments.measure import Until, require_direction

    tables = {key: table for key, table in options.items() if key not in signature(run).parameters}
    recipes = (resolve(*source_of(each, tables)) for each in what)
    require_direction(Until(target, "steps"), recipes, Path(options["data"]) if options.get("data") else None)


def sweep(
    what: Described,
    values: Mapping[str, Sequence[Any]],
    *,
    seeds: int = 5,
    target: str | None = None,
    out: Path | str = "sweep.html",
    mode: str | None = None,
    track: Track = None,
    **options: Any,
) -> Results:
    """Run a recipe or a task with each combination of some settings' values, and several seeds.

    Args:
        values: by a setting's key: {"optimizer.lr": [0.01, 0.1], "algorithm": ["fed_avg", FedProx(mu=0.1)]}.
        seeds: runs of each combination.
        target: compare the time until it is reached, e.g. "accuracy=0.95"; or, with `metric`, the "steps" or "bytes".
        out: the file of the report.
        mode: "min" or "max", whether lower or higher values of the metric are better; None: as the metric declares.
        track: trackers, as in `run`, which receive the runs as one group.
        options: `metric`, the measure to compare; `simulate`, `cluster`, `data` and `seed` as in `run`; `processes`,
            the number of runs at once; `fresh`, whether to repeat stored runs; and tables of the recipe, in place of
            its own.

    Returns:
        The results: `frame()` is a data frame with a row for each run, and `write("table.tex")` a table for a paper.
    """
    from quorate.studies.experiments import commands
    from quorate.studies.experiments.measure import wanted
    from quorate.studies.experiments.results import Results

    chosen, tables, metric = _experiment(seeds, options)
    with use_trackers(track, "sweep"):
        found = commands.sweep(source_of(what, tables), values, chosen, wanted(target, metric, mode))
    return Results.of(found, f"Sweep of {', '.join(values)}", Path(out))


def _experiment(seeds: int, given: Mapping[str, Any]) -> tuple[Options, dict[str, Any], str | None]:
    """Return the options of an experiment, the tables among them, and the measure."""
    from quorate.studies.experiments.experiment import Options

    rest = dict(given)
    cluster, data = (None if (path := rest.pop(name, None)) is None else Path(path) for name in ("cluster", "data"))
    first, workers, processes = (rest.pop(name, None) for name in ("seed", "simulate", "processes"))
    chosen = Options(seeds, first or 0, workers, cluster, data, processes, fresh=bool(rest.pop("fresh", False)))
    return chosen, rest, rest.pop("metric", None)


def load(folder: Path | str) -> Run:
    """Return a run from its folder.

    Raises:
        RunError: if the folder holds no run.
    """
    run_folder.read(Path(folder))
    return Run(Path(folder))


def resume(folder: Path | str, data: Path | str | None = None, *, track: Track = None) -> Run:
    """Continue a run that was stopped, from its last checkpoint.

    Args:
        data: the folder of data sets, if it has moved.
        track: trackers, as in `run`. They continue their runs; of a finished run, they receive what they lack.
    """
    recipe = run_folder.recipe_of(Path(folder))
    with use_trackers(track), progress_bar(recipe.steps) as progress:
        resume_run(Path(folder), None if data is None else Path(data), progress, show=shown())
    return Run(Path(folder))

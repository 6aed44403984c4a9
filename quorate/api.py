"""Quorate from Python, in programs and notebooks: `quorate.run`, `simulate`, `compare`, `sweep`, `load`, `resume`.

result = quorate.run("first_run")  # a ready recipe, or the path of your own
result = quorate.run(model, train_data, program="local_sgd", period=8, steps=500)
result.accuracy, result.metrics, result.model, result.report
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import cache
from inspect import signature
from numbers import Integral
from pathlib import Path
from typing import TYPE_CHECKING, Any, Never

from quorate.core.doubts import parse_doubts
from quorate.core.errors import RecipeError
from quorate.core.own_inputs import protect_inputs, require_expendable
from quorate.runs import run_folder
from quorate.runs.progress import in_notebook, is_interactive, progress_bar, write_line
from quorate.runs.recipe.given import OF_A_MODEL, Described, build_recipe_source
from quorate.runs.recipe.keywords import expand_keys
from quorate.runs.result import Run
from quorate.runs.run import resume as resume_run
from quorate.runs.run import run, separate_tables_and_paths
from quorate.runs.trackers.selection import Track, use_trackers

if TYPE_CHECKING:
    import torch
    from rich.table import Table

    from quorate.analyses.experiments.experiment import Options
    from quorate.analyses.experiments.results import Results
    from quorate.runs.report.target import Target
    from quorate.tasks import AnyData


def simulate(what: Described, *given: AnyData | int | None, workers: int | None = None, **options: Any) -> Run:
    """Simulate training on virtual workers: `simulate("first_run", 4)`, or `simulate(model, train_data, workers=4)`.

    Args:
        what: A model, a task or a recipe.
        given: A model's training data and optional test data, optionally followed by the number of workers.
        workers: The number of virtual workers; None for the recipe's, or 8.
        options: The other arguments of `run`.

    Example:
        >>> run = quorate.simulate("first_run", workers=2, steps=10)
        >>> run.result["steps"]
        10
    """
    data: list[Any] = list(given)
    if data and isinstance(data[-1], Integral | None):
        if workers is not None and data[-1] is not None:
            raise RecipeError("the number of workers is given twice", f"workers={workers}")
        workers = workers if (number := data.pop()) is None else number
    if len(data) > 2:
        raise RecipeError(f"`simulate` got {len(data)} data sets", "quorate.simulate(model, (x, y), (x_test, y_test))")
    return run(what, *data, simulate=workers, **options)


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
    """Simulate recipes, and compare them with each other and with finished runs by accuracy, time, bytes and waiting.

    Args:
        target: a metric value such as "accuracy=0.95"; shows what it cost each run to reach it.
        out: path of the HTML report.
        seeds: number of seeds with which to run each recipe and test the differences.
        tune: candidate values of settings, e.g. {"optimizer.lr": [0.01, 0.1]}; each recipe gets the values that do best
            on validation data.
        mode: "min" or "max", whether lower or higher values of the metric are better; None: as the metric declares.
        track: trackers, as in `run`, which receive the simulated runs as one group.
        options: arguments of `run` for all recipes, such as `train_data` for models; with seeds or tuning, those of
            `sweep`.

    Returns:
        A `rich` table, which a notebook displays and `rich.print` prints; its caption names the report. With seeds or
        tuning, results as `sweep` returns them.

    Example:
        >>> table = quorate.compare("first_run", "local_sgd", simulate=2, steps=16)
        >>> "comparison.html" in str(table.caption)
        True
    """
    _require_free_output(out, what, options)
    if seeds is not None or tune:
        from quorate.analyses.experiments import commands
        from quorate.analyses.experiments.measure import parse_metric_options
        from quorate.analyses.experiments.results import Results

        if any(isinstance(each, Run) for each in what):
            raise RecipeError("a finished run has one seed, and can't be repeated with others", "give its recipe")
        chosen, tables, metric = _split_experiment_options(seeds or 5, options)
        log = cache(write_line)  # shows each distinct note once
        sources = [
            build_recipe_source(each, tables, log, expand_keys(tune or {}))
            for each in what
            if not isinstance(each, Run)
        ]
        with use_trackers(track, "compare"), _with_notebook_progress(chosen) as chosen:
            found = commands.compare(
                sources, chosen, tune and expand_keys(tune), parse_metric_options(target, metric, mode)
            )
        return Results.from_experiment(found, "Comparison", Path(out))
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


def _require_free_output(out: Path | str, what: Sequence[Any], options: Mapping[str, Any]) -> None:
    """Raise if a report would replace an input, before anything is run."""
    given = [each.folder if isinstance(each, Run) else each for each in what]
    with protect_inputs([*given, options.get("cluster")], data=options.get("data")):
        require_expendable(Path(out))


def _require_direction(target: Target, what: Sequence[Described], options: Mapping[str, Any]) -> None:
    """Check, before any training, that it is known whether higher or lower values of the target's metric are better."""
    from quorate.analyses.experiments.measure import Until, require_direction
    from quorate.runs.recipe.recipe import resolve

    tables = {key: table for key, table in options.items() if key in OF_A_MODEL or key not in signature(run).parameters}
    recipes = (resolve(*build_recipe_source(each, tables)) for each in what)
    require_direction(Until(target, "steps"), recipes, Path(options["data"]) if options.get("data") else None)


def sweep(
    what: Described,
    values: Mapping[str, Sequence[Any]],
    *misplaced: Never,
    seeds: int = 5,
    target: str | None = None,
    out: Path | str = "sweep.html",
    mode: str | None = None,
    track: Track = None,
    **options: Any,
) -> Results:
    """Run a model, a task or a recipe with each combination of some settings' values, and several seeds.

    Args:
        values: the values to try, by setting key: {"optimizer.lr": [0.01, 0.1], "algorithm": ["fed_avg",
            FedProx(mu=0.1)]}. The short forms of `run`, such as "lr" and "period", are keys, too.
        misplaced: extra positional arguments, which are rejected; pass data as `train_data=`.
        seeds: number of runs of each combination.
        target: a metric value such as "accuracy=0.95"; compares the time to reach it or, with `metric`, the "steps" or
            "bytes".
        out: path of the HTML report.
        mode: "min" or "max", whether lower or higher values of the metric are better; None: as the metric declares.
        track: trackers, as in `run`, which receive the runs as one group.
        options: `metric`, the metric to compare; `train_data`, `test_data`, `loss`, `metrics`, `simulate`, `cluster`,
            `data` and `seed` as in `run`; `processes`, the number of parallel runs; `fresh`, whether to repeat stored
            runs; and tables that override those of the recipe.

    Returns:
        The results: `frame()` is a data frame with a row for each run, and `write("table.tex")` a table for a paper.

    Example:
        >>> results = quorate.sweep("first_run", {"lr": [0.01, 0.1]}, seeds=2, simulate=2, steps=10, processes=1)
        >>> len(results.frame())
        4
    """
    from quorate.analyses.experiments import commands
    from quorate.analyses.experiments.measure import parse_metric_options
    from quorate.analyses.experiments.results import Results

    if misplaced or not isinstance(values, Mapping):
        raise RecipeError(
            "`sweep` takes a model, task or recipe, then the values of settings, and everything else as keywords",
            'quorate.sweep(model, {"optimizer.lr": [0.01, 0.1]}, train_data=train_data)',
        )
    _require_free_output(out, [what, values], options)
    chosen, tables, metric = _split_experiment_options(seeds, options)
    source = build_recipe_source(what, tables, write_line, expand_keys(values))
    with use_trackers(track, "sweep"), _with_notebook_progress(chosen) as chosen:
        found = commands.sweep(source, expand_keys(values), chosen, parse_metric_options(target, metric, mode))
    return Results.from_experiment(found, f"Sweep of {', '.join(values)}", Path(out))


@contextmanager
def _with_notebook_progress(options: Options) -> Iterator[Options]:
    """Yield the options, with a progress bar for the experiment's runs if this is a notebook."""
    if not in_notebook():
        yield options
        return
    with progress_bar(100, label="runs, in percent") as progress:
        yield replace(options, progress=lambda done, total: progress(100 * done // max(total, 1), {}))


def _split_experiment_options(seeds: int, given: Mapping[str, Any]) -> tuple[Options, dict[str, Any], str | None]:
    """Split keyword arguments into the experiment's `Options`, the recipe overrides, and the metric's name."""
    from quorate.analyses.experiments.experiment import Options

    if "on_evaluation" in given:
        raise RecipeError(
            "`on_evaluation` is for single runs: those of an experiment run in other processes, or are reused",
            'leave it out; the column "run" of `frame()` has the folder of each: quorate.load(folder).metrics',
        )
    rest, cluster, data = separate_tables_and_paths(given)
    first, workers, processes = (rest.pop(name, None) for name in ("seed", "simulate", "processes"))
    if rest.get("train_data") is not None and workers is not None:
        rest["workers"] = workers  # some defaults depend on it
    chosen = Options(seeds, first or 0, workers, cluster, data, processes, fresh=bool(rest.pop("fresh", False)))
    return chosen, rest, rest.pop("metric", None)


def load(folder: Path | str, *, accept: Sequence[str] = ()) -> Run:
    """Load a run from its run folder.

    Args:
        accept: The doubts that don't stop `model`, `predict` and `export`. About the inputs: "scale", numbers far from
            the training's; "categories", common unknown ones; "shape", another shape. About the model: "code" and
            "data", if those of the task have changed; "unfinished", if the training or the fit has not reached its end;
            "global", if the clients have kept some layers to themselves.

    Raises:
        RunError: if the folder holds no run.
        RecipeError: if `accept` has an unknown value.

    Example:
        >>> run = quorate.simulate("first_run", workers=2, steps=10, out="trained")
        >>> quorate.load("trained").accuracy == run.accuracy
        True
    """
    run_folder.read(Path(folder))
    return Run(Path(folder), _accept=parse_doubts(accept))


def resume(
    folder: Path | str,
    data: Path | str | None = None,
    *,
    track: Track = None,
    device: str | torch.device | None = None,
    threads: int | None = None,
) -> Run:
    """Continue a run that was stopped, from its last checkpoint.

    Args:
        data: the folder of data sets, if it has moved.
        track: trackers, as in `run`. They continue their existing runs; for a finished run, they receive any missing
            records.
        device: the device to continue on, as in `run`; None for the same device as before.
        threads: the number of PyTorch's threads from now on; None for as many as before.

    Example:
        >>> def fail(step, metrics):
        ...     raise ConnectionError
        >>> try:
        ...     quorate.run("first_run", simulate=2, steps=60, out="stopped", on_evaluation=fail)
        ... except Exception:
        ...     run = quorate.resume("stopped")
        >>> run.status
        'finished'
    """
    recipe = run_folder.read_run_recipe(Path(folder))
    with use_trackers(track), progress_bar(recipe.steps) as progress:
        files, show = None if data is None else Path(data), is_interactive() and not in_notebook()
        named = None if device is None else str(device)
        result = resume_run(Path(folder), files, progress, show=show, device=named, threads=threads)
        if in_notebook() and "steps" in result:  # real processes don't move the bar
            progress(result["steps"], {})
    return Run(Path(folder))

"""The commands that only read recipes and runs: check, report, list."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer
from rich.table import Table

from quorate.cli.completion import complete_recipe
from quorate.cli.declarations import Command
from quorate.cli.options import Data, Json, Machines, Track, out_console
from quorate.core.errors import RecipeError, RunError, suggestion
from quorate.core.files import require_replaceable, to_json


def _check_gpus(as_json: bool) -> None:
    from quorate.cli.gpu_check.check import check_gpus

    report = check_gpus()
    if as_json:
        print(to_json({**report.machine, "checks": [each._asdict() for each in report.findings]}))
    else:
        print(report.format())
    if not report.has_passed:
        raise RunError("a check has failed", "paste the lines above into a bug report")


def _check_machines(out: Path | None, size: str | None, seconds: int | None, as_json: bool) -> None:
    from quorate.cli.machine_check.check import check_machines

    seconds = 300 if seconds is None else seconds
    if not check_machines(out or Path("quorate-check.json"), size or "large", seconds, as_json):
        raise typer.Exit(1)


@Command(name="gpu-checker", quiet=True)
def _gpu_checker(rank: int, size: int, private: Path) -> None:
    """Run one rank of `quorate check --gpus`."""
    from quorate.cli.gpu_check.check import run_rank
    from quorate.engines.processes.launcher import die_with_parent

    die_with_parent()
    run_rank(rank, size, private)


@Command("Plan", 1, "check a recipe without running it: costs, and who can read what")
def check(
    recipe: Annotated[
        Path | None,
        typer.Argument(
            help="A ready recipe, or the path of a TOML file.", show_default=False, autocompletion=complete_recipe
        ),
    ] = None,
    workers: Annotated[int | None, typer.Option(metavar="N", help="Number of workers; overrides the recipe's.")] = None,
    cluster: Machines = None,
    data: Data = None,
    details: Annotated[
        bool, typer.Option("--details", help="Print all details, e.g. the cost of messages of several sizes.")
    ] = False,
    proof: Annotated[
        bool, typer.Option("--proof", help="Also check that `quorate proof record` would accept the recipe.")
    ] = False,
    track: Track = None,
    as_json: Json = False,
    gpus: Annotated[
        bool, typer.Option("--gpus", help="In place of a recipe, check kernels and training on this machine's GPUs.")
    ] = False,
    machines: Annotated[
        bool,
        typer.Option(
            "--machines",
            help="In place of a recipe, time a transformer alone, with DDP and with Quorate, and save and resume it."
            " For several machines, start it with torchrun on each.",
        ),
    ] = False,
    size: Annotated[
        str | None,
        typer.Option(
            metavar="NAME",
            help="Largest model that --machines tries: large (GPT-2, the default), medium, small or tiny.",
        ),
    ] = None,
    seconds: Annotated[
        int | None, typer.Option(metavar="N", help="Time within which --machines ends. Default: 300.")
    ] = None,
    out: Annotated[
        Path | None, typer.Option(help="File for the report of --machines. Default: quorate-check.json.")
    ] = None,
) -> None:
    """Try a recipe's first step: what is sent, who can read it, its time and memory, or why it can't work."""
    names_recipe = any(each is not None for each in (recipe, workers, cluster)) or proof or track
    if machines:
        if names_recipe or gpus:
            raise RecipeError("--machines takes no recipe, no option of one, and no --gpus", "quorate check --machines")
        _check_machines(out, size, seconds, as_json)
        return
    if any(each is not None for each in (size, seconds, out)):
        raise RecipeError("--size, --seconds and --out are options of --machines", "quorate check --machines")
    if gpus:
        if names_recipe:
            raise RecipeError(
                "--gpus checks this machine, and takes no recipe or option of one", "quorate check --gpus"
            )
        _check_gpus(as_json)
        return
    if recipe is None:
        raise RecipeError("no recipe is given", "quorate check first_run, or quorate check --gpus")
    from quorate.runs import forecast
    from quorate.runs import run as runs
    from quorate.runs.recipe.private_defaults import predict_private_defaults
    from quorate.runs.recipe_summary import collective_name, essential_lines, summary
    from quorate.runs.workload import workload_for_recipe

    chosen = runs.load_recipe(recipe, None, workers, cluster)
    notes = []
    if proof:
        from quorate.cli.proof_arguments import require_provable

        notes = require_provable(chosen, data)
    workload = workload_for_recipe(chosen, chosen.workers)
    found = workload.details(chosen, data)
    real, difference = predict_private_defaults(chosen)
    lines = [*summary(real), *found.lines]
    if difference:
        lines.append(("across machines", difference))
    checked = forecast.check_run(chosen, data)
    lines[2:2] = checked.describe(details)  # after the program and the workers
    table = Table(show_header=False, box=None, pad_edge=False)
    shown = lines if details else essential_lines(lines)
    for label, text in workload._arrange_check(real, shown, details=details):
        table.add_row(label, text)
    out_console.print(f"{recipe}: {'ok' if checked.refusal is None else 'too large'}", markup=False)
    out_console.print(table)
    for hint in (*found.hints, *notes):
        out_console.print(hint, markup=False)
    for each in found.tables if details else ():
        out_console.print(each)
    if chosen.chooses_codec:
        if details:
            from quorate.runs import codec_selection

            out_console.print(codec_selection.tabulate_choices(chosen, chosen.workers))
    elif chosen.plan(chosen.workers).collective and found.exchanging:
        from quorate.exchange.cost_model import predict_cost_tables

        tables, hints = predict_cost_tables(chosen.exchange, collective_name(chosen), found.cluster, found.exchanging)
        for each in tables if details else ():
            out_console.print(each)
        for hint in hints:
            out_console.print(hint, markup=False)
    if not details:
        out_console.print("more with --details", markup=False)
    if as_json:
        memory = None if checked.memory is None else checked.memory.as_json()
        warnings = [text for label, text in lines if label == "warning"]
        print(to_json({"lines": lines, "warnings": warnings, "memory": memory}))
    if checked.refusal is not None:
        raise checked.refusal


@Command("Try and run", 4, "regenerate the report of one or several runs")
def report(
    runs: Annotated[list[Path], typer.Argument(help="Run folders.", show_default=False)],
    out: Annotated[
        Path | None,
        typer.Option(
            help="File to write. Default: report.html in the run folder, or in the current folder for several runs."
        ),
    ] = None,
    figure: Annotated[
        Path | None,
        typer.Option(
            help="Instead of a report, draw a learning curve for a paper to this .pdf or .svg file.", show_default=False
        ),
    ] = None,
    measure: Annotated[
        str | None,
        typer.Option(help="Metric to plot. Default: accuracy if available, else test_loss.", show_default=False),
    ] = None,
    against: Annotated[str, typer.Option(help="The figure's horizontal axis: steps, clock or bytes.")] = "steps",
    details: Annotated[bool, typer.Option("--details", help="Also print the whole result of each run.")] = False,
) -> None:
    """Regenerate the report of a run, write a joint report of several runs, or draw a figure for a paper.

    Runs whose recipes differ only in their seeds are drawn as one line, with their range.
    """
    from quorate.cli import loops
    from quorate.runs.report.page import write_report

    if any(map(loops.is_run_of_loops, runs)):
        where = out or runs[0] / "report.html"
        require_replaceable(where)
        out_console.print(f"report: {loops.write_report(runs, where, figure is not None)}", markup=False)
        return
    if details:
        for run in runs:
            _print_details(run)
    if figure is not None:
        from quorate.runs.report import figure_file

        require_replaceable(figure)
        out_console.print(f"figure: {figure_file.write(runs, figure, measure, against)}", markup=False)
        return

    where = out or (runs[0] / "report.html" if len(runs) == 1 else Path("report.html"))
    require_replaceable(where)
    out_console.print(f"report: {write_report(runs, where)}", markup=False)


def _print_details(run: Path) -> None:
    """Print the whole result of a run, except where its report is."""
    from quorate.runs import result, run_folder

    facts = run_folder.read(run)
    if not facts["result"]:
        out_console.print(f"`{run}` has no result; its status is {facts['status']}", markup=False)
        return
    for line in result.summary({**facts["result"], "run": str(run)}, facts)[:-1]:
        out_console.print(line, markup=False)


@Command("Try and run", 2, "list ready recipes and all parts, or the settings of one part", name="list")
def list_parts(
    name: Annotated[
        str | None,
        typer.Argument(
            help="A part or recipe table whose settings to list, or a kind of part, e.g. program.",
            show_default=False,
        ),
    ] = None,
) -> None:
    """List the ready recipes and the parts that a recipe can use, or all settings of one part."""
    from quorate.core import bundled, registry

    folders = [registry.KINDS.get(name, name)] if name is not None else list(dict.fromkeys(registry.KINDS.values()))
    if name is not None and folders[0] not in registry.KINDS.values():
        _list_settings(name)
        return
    for folder in folders:
        kind = next(kind for kind, its in registry.KINDS.items() if its == folder)
        out_console.print(folder, style="bold")
        for part, line in registry.in_recipes(kind).items():
            out_console.print(f"  {part:20} {line}", markup=False)
    if name is not None:
        out_console.print("`quorate list NAME` lists the settings of a part", markup=False)
        return
    out_console.print("recipes", style="bold")
    for ready, path in bundled.recipes().items():
        comment = path.read_text(encoding="utf-8-sig").splitlines()[0].lstrip("# ")
        out_console.print(f"  {ready:32} {comment}", markup=False)
    out_console.print("`quorate list NAME` lists the settings of a part", markup=False)


def _list_settings(name: str) -> None:
    """Print the settings of every component and recipe table called `name`."""
    from quorate.core import registry
    from quorate.runs.recipe.recipe import SETTINGS
    from quorate.training.optimizer import optimizer_class

    kinds = [kind for kind in registry.KINDS if kind != "downlink" and registry.exists(kind, name)]
    found = [(kind, registry.find(kind, name), registry.names(kind)[name]) for kind in kinds]
    optimizer = optimizer_class(name)
    if optimizer is not None and "optimizer" not in kinds:
        found.append(("optimizer", optimizer, f"`torch.optim.{optimizer.__name__}`; see the documentation of torch."))
    if name in SETTINGS:
        found.append(("", SETTINGS[name], (SETTINGS[name].__doc__ or "").splitlines()[0]))
    if not found:
        known = {part for kind in registry.KINDS for part in registry.in_recipes(kind)} | SETTINGS.keys()
        raise RecipeError(f"there is no part or table `{name}`", suggestion(name, known).replace("known: ", "")[:200])
    for kind, part, line in found:
        out_console.print(f'[{kind}] name = "{name}"' if kind else f"[{name}]", markup=False)
        out_console.print(f"  {line}", markup=False)
        for each in registry.describe_settings(part):
            value = f"{each.name} = {each.default}" if each.default else each.name
            out_console.print(f"  {value:28} {each.type:12} {each.text}".rstrip(), markup=False)
        for key, text in registry.common_keys(kind, part).items() if kind else ():
            out_console.print(f"  {key:28} {'':12} {text}", markup=False)

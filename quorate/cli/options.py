"""Shared by all commands: options, consoles, and printing a run's result."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any

import typer

from quorate.cli.completion import complete_cluster, complete_recipe, complete_tracker
from quorate.cli.elapsed_time import elapsed_seconds
from quorate.core.doubts import Doubt, accepting
from quorate.core.files import quote_path, to_json
from quorate.core.log import print_event
from quorate.runs.console import TextConsole
from quorate.runs.progress import err_console as err_console
from quorate.runs.progress import is_interactive as is_interactive
from quorate.runs.progress import progress_bar as progress_bar
from quorate.runs.trackers import VARIABLE

INTERRUPTED = 130
"""The exit status that shells give to Ctrl-C."""
out_console = TextConsole()

RecipeFile = Annotated[
    Path,
    typer.Argument(
        help="A ready recipe, or the path of a TOML file.", show_default=False, autocompletion=complete_recipe
    ),
]
RunFolder = Annotated[Path, typer.Argument(help="A run's folder.", show_default=False)]


def _note_replaced_data(context: typer.Context, data: Path | None) -> Path | None:
    """Print a note if the variable QUORATE_DATA overrides the run's stored data folder, and that folder exists."""
    source, run = context.get_parameter_source("data"), context.params.get("run")
    if data is None or not run or context.resilient_parsing or source is None or source.name != "ENVIRONMENT":
        return data
    needs_model_only = context.info_name in ("serve", "export") or context.params.get("inputs")
    if needs_model_only and (Path(run) / "model.json").exists():
        return data
    try:
        stored = Path(json.loads((Path(run) / "run.json").read_text())["data"])
        is_replaced = stored.is_dir() and stored.resolve() != data.resolve()
    except (OSError, ValueError, KeyError, TypeError):  # no data folder, or no run, which the command reports
        return data
    if is_replaced:
        print_event(
            f"QUORATE_DATA replaces the run's data folder with `{data}`; to keep it, add --data {quote_path(stored)}"
        )
    return data


Data = Annotated[
    Path | None,
    typer.Option(
        envvar="QUORATE_DATA", callback=_note_replaced_data, help="Folder of data sets, for tasks that read files."
    ),
]


def _accept_for_command(context: typer.Context, doubts: list[Doubt] | None) -> list[Doubt] | None:
    """Accept the doubts until the command ends."""
    context.with_resource(accepting(doubts or ()))
    return doubts


Accept = Annotated[
    list[Doubt] | None,
    typer.Option(
        callback=_accept_for_command,
        metavar="DOUBT",
        help=f"Use the model despite a doubt that an error has named: {', '.join(Doubt)}. May be repeated.",
        show_default=False,
    ),
]
Machines = Annotated[
    Path | None,
    typer.Option(
        "--cluster",
        autocompletion=complete_cluster,
        help="Machines to simulate: a ready cluster, or a TOML file. Overrides the recipe's cluster.",
        show_default=False,
    ),
]
Proxy = Annotated[
    str | None,
    typer.Option(
        "--proxy",
        metavar="URL",
        envvar="QUORATE_PROXY",
        help=(
            "Connect through an HTTP proxy, such as http://proxy.example:3128; `environment` uses the variable"
            " https_proxy. Default: none."
        ),
        show_default=False,
    ),
]
AllowHost = Annotated[
    list[str] | None,
    typer.Option(
        "--allow-host",
        metavar="NAME[:PORT]",
        help="Additional host name under which this HTTP server is reached, such as a proxy's. May be repeated.",
        show_default=False,
    ),
]
Json = Annotated[bool, typer.Option("--json", help="Print the result as JSON on the last line.")]
_Details = Annotated[bool, typer.Option("--details", help="Print the whole result, not only its ten main lines.")]
Seed = Annotated[int | None, typer.Option(help="Random seed; overrides the recipe's.", show_default=False)]


def _use_trackers(context: typer.Context, names: list[str] | None) -> list[str] | None:
    """Enable the named experiment trackers for this command, rejecting an unusable one before any work starts."""
    if names and not context.resilient_parsing:
        from quorate.runs.trackers.selection import use_trackers

        study = context.command.name if context.command.name in ("compare", "sweep") else None
        context.with_resource(use_trackers(names, study))
    return names


Track = Annotated[
    list[str] | None,
    typer.Option(
        "--track",
        metavar="NAME",
        envvar=VARIABLE,
        callback=_use_trackers,
        autocompletion=complete_tracker,
        help="Send settings and metrics to `mlflow`, `wandb`, or your own `FILE.py:CLASS`. May be repeated.",
        show_default=False,
    ),
]


def print_result(
    result: dict[str, Any], facts: Mapping[str, Any], as_json: bool, *, again: bool = False, details: bool = False
) -> None:
    """Print a run's result.

    Args:
        facts: contents of the run's `run.json`.
        as_json: print the result as JSON, too.
        again: whether an earlier command finished the run; if so, no elapsed time is printed.
        details: print all lines, however many there are.
    """
    from quorate.runs.result_text import describe_briefly, describe_in_full

    describe = describe_in_full if details else describe_briefly
    for line in describe(result, facts, None if again else elapsed_seconds()):
        out_console.print(line, markup=False)
    if as_json:
        more = {name: facts[name] for name in ("comparison", "evaluation") if facts.get(name) is not None}
        print(to_json(result | more))

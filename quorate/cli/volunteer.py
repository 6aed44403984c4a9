"""The `quorate volunteer ...` commands: train on the machines of volunteers, who join with one command."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Annotated

import typer

from quorate.cli.declarations import Command
from quorate.cli.federation import stoppable
from quorate.cli.federation_identity import require_installed
from quorate.cli.options import (
    Data,
    Json,
    RecipeFile,
    Seed,
    Track,
    err_console,
    is_interactive,
    out_console,
    print_result,
)
from quorate.core.errors import RecipeError
from quorate.core.log import Problem, format_log_line
from quorate.core.terminal import escape_line

app = typer.Typer(no_args_is_help=True)
_INTERRUPTED = 130  # the exit status that shells give to Ctrl-C


@Command("Train with others", 2, "train on the machines of volunteers, who join with one command", resumable=True)
@app.callback()
def volunteer() -> None:
    """Train on public data with the machines of volunteers, who join with one command."""


@app.command()
def serve(
    recipe: RecipeFile,
    host: Annotated[
        list[str] | None,
        typer.Option(
            help=(
                "Name or address at which volunteers reach this machine; may be repeated. Default: only this machine"
                " can join."
            )
        ),
    ] = None,
    port: Annotated[
        int | None,
        typer.Option(
            help="First of three consecutive ports, for training, operators and enrolment. Default: 9092.",
            show_default=False,
        ),
    ] = None,
    out: Annotated[
        Path | None,
        typer.Option(
            help="Run folder; if it already contains a run, that run is resumed. Default: a new folder in runs/."
        ),
    ] = None,
    data: Data = None,
    share: Annotated[
        bool, typer.Option("--share/--no-share", help="Whether volunteers can download the files that the task reads.")
    ] = True,
    hold: Annotated[
        str,
        typer.Option(
            metavar="TIME", help="How long an absent volunteer's place is held before it may go to a newcomer."
        ),
    ] = "10min",
    seed: Seed = None,
    as_json: Json = False,
    track: Track = None,
) -> None:
    """Run a federated recipe with everybody who joins, and print the command with which volunteers join."""
    require_installed()
    from quorate.runs import run as runs
    from quorate.runs import run_folder
    from quorate.runs.workload import show_progress
    from quorate.volunteers import server

    held = _parse_hold_time(hold)
    chosen = runs.load_recipe(recipe, seed, None)
    where = out or run_folder.unused_folder_path(chosen.name)
    with stoppable(), show_progress(chosen, is_interactive(), _log) as progress:
        result = server.serve(
            chosen, where, data, host or (), port, share=share, hold=held, progress=progress, log=_log
        )
        print_result(result, run_folder.read(where), as_json)


@app.command()
def join(
    address: Annotated[
        str,
        typer.Argument(
            metavar="HOST:PORT/CODE", help="The address and code that the organiser has published.", show_default=False
        ),
    ],
    name: Annotated[str, typer.Option(help="Your name in the public table. Default: a number.")] = "",
    threads: Annotated[int, typer.Option(min=1, help="Number of threads to compute with.")] = 1,
    disk: Annotated[str, typer.Option(metavar="SIZE", help="Maximum amount of data to download.")] = "2GB",
    connections: Annotated[
        int,
        typer.Option(
            min=1, max=2, help="Number of connections; 1 needs less memory, but is idle while it sends and receives."
        ),
    ] = 2,
    home: Annotated[
        Path | None,
        typer.Option(help="Folder for keys, data and state. Default: ~/.quorate/volunteer.", show_default=False),
    ] = None,
    data: Annotated[
        Path | None,
        typer.Option(help="Your own copy of the data, to use instead of downloading it.", show_default=False),
    ] = None,
    recipe: Annotated[
        Path | None,
        typer.Option(
            help="Your own copy of the recipe; needed if it runs code, since code is never taken from the server.",
            show_default=False,
        ),
    ] = None,
) -> None:
    """Contribute this machine to a training run until it finishes or you press Ctrl-C."""
    require_installed()
    from quorate.volunteers import client
    from quorate.volunteers.address import parse

    where = home or Path.home() / ".quorate" / "volunteer"
    settings = client.VolunteerSettings(where, name, recipe, data, _parse_disk_size(disk), threads, connections)
    contribution = client.Contribution()
    try:
        measures = client.join(parse(address), settings, contribution, _log)
    except KeyboardInterrupt:
        _print_and_exit(f"left after {contribution}; the same command continues", _INTERRUPTED)
    accuracy = measures.get("accuracy")
    end = "" if accuracy is None else f"; the model's test accuracy is {accuracy:.4f}"
    _print_and_exit(f"the training is finished; you have contributed {contribution}{end}. Thank you!", 0)


def _print_and_exit(text: str, status: int) -> None:
    """Print a last line and exit immediately, since a thread may still be computing an update that is not needed."""
    out_console.print(text, markup=False)
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(status)


def _parse_disk_size(text: str) -> int:
    """Parse the value of `--disk`, such as 500MB, into bytes."""
    from quorate.core.quantities import parse_size

    try:
        return int(parse_size(text))
    except ValueError as error:
        raise RecipeError(f"--disk: {error}", "--disk 2GB") from error


def _parse_hold_time(text: str) -> float:
    """Parse the value of `--hold`, such as 10min, into seconds."""
    from quorate.core.quantities import seconds

    try:
        return float(seconds(text))
    except ValueError as error:
        raise RecipeError(f"--hold: {error}", "--hold 10min") from error


def _log(text: str) -> None:
    """Print a log line to standard error, formatted if it is a `Problem` and escaped otherwise."""
    line = format_log_line(text) if isinstance(text, Problem) else escape_line(text)
    err_console.print(line, markup=False, soft_wrap=True)

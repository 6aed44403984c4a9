"""The `quorate federation ...` commands that manage a queue of training runs: submit, queue, start, cancel, repeat."""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from rich.table import Table
from rich.text import Text

from quorate.cli.federation_identity import write_output
from quorate.cli.options import Json, err_console, out_console
from quorate.core.errors import RecipeError
from quorate.core.files import quote_path, to_json
from quorate.core.terminal import escape_line

if TYPE_CHECKING:
    from quorate.sites.queue.entries import Queue

Folder = Annotated[Path, typer.Argument(help="The queue's folder, on the server's machine.", show_default=False)]
Name = Annotated[str, typer.Argument(metavar="NAME", help="Name of the training run.", show_default=False)]
MetricsAddress = Annotated[
    str | None,
    typer.Option(
        "--metrics",
        metavar="[HOST:]PORT",
        help="Serve /metrics for Prometheus, and /health. Without HOST, on this machine only.",
        show_default=False,
    ),
]
PageAddress = Annotated[
    str | None,
    typer.Option(
        "--page",
        metavar="[HOST:]PORT",
        help="Serve a live web page, and print its address. Without HOST, on this machine only.",
        show_default="none",
    ),
]
_FEWEST = 3  # a recipe is validated for at least this many clients
_EVENTS = 10  # number of recent events shown
_LOOK = 0.5  # polling interval in seconds


def check_allowed_hosts(names: list[str] | None, page: str | None, metrics: str | None) -> Sequence[str]:
    """Return the names of `--allow-host`, and refuse them if nothing is served over HTTP."""
    if names and page is None and metrics is None:
        raise RecipeError("--allow-host is for --page and --metrics, and neither is given", "--page 8080")
    return names or ()


def submit(
    folder: Folder,
    recipe: Annotated[Path, typer.Argument(help="The training run's recipe, a TOML file.", show_default=False)],
    name: Annotated[str, typer.Option(help="Name of the training run. Default: the recipe's name.")] = "",
    priority: Annotated[int, typer.Option(help="Training runs with a higher priority run first.")] = 0,
) -> None:
    """Add a training run to a queue, or change one that is still waiting."""
    from quorate.sites.queue.entries import Queue
    from quorate.sites.queue.recipes import load_queued_recipe

    held = Queue.open(folder)
    load_queued_recipe(recipe, recipe.stem, max(_FEWEST, len(held.sites())))
    entry = held.submit(recipe, name, priority)
    write_output(f"training `{entry.name}` waits; quorate federation queue {folder} shows it")


def queue(
    folder: Folder,
    wait: Annotated[
        bool,
        typer.Option("--wait", help="Wait until all training runs have ended, and print what they are waiting for."),
    ] = False,
    as_json: Json = False,
) -> None:
    """Show a queue's training runs, its clients, and the most recent events."""
    from quorate.sites.queue.entries import Queue

    held = Queue.open(folder)
    if wait:
        _wait_for_queue(held)
    entries, sites, events, served = held.entries(), held.sites(), held.events(), held.is_served()
    if not served:  # the file has what the last server knew
        sites = [site | {"state": "away", "since": ""} if site["state"] == "connected" else site for site in sites]
    if as_json:
        dumped = [each.model_dump() for each in entries]
        print(to_json({"trainings": dumped, "sites": sites, "events": events, "served": served}))
        return
    if not served:
        out_console.print(Text(_no_server_message(folder)))
    trainings = Table("training", "state", "priority", "since", "why", box=None)
    for each in entries:
        since = each.ended or each.started or each.submitted
        state = "interrupted" if each.state == "running" and not served else each.state
        cells = (each.name, state, str(each.priority), since[:16].replace("T", " "), each.why)
        trainings.add_row(*map(escape_line, cells))
    clients = Table("client", "state", "trainings", box=None)
    for site in sites:
        decisions = (f"{name}: {each['state']}" for name, each in site["trainings"].items())
        clients.add_row(*map(Text, (site["name"], site["state"], ", ".join(decisions))))
    out_console.print(trainings, clients, sep="\n\n")
    for line in events[-_EVENTS:]:
        training = f"{line['training']}: " if line["training"] else ""
        out_console.print(escape_line(f"{line['time'][:19].replace('T', ' ')} {training}{line['text']}"))


def _no_server_message(folder: Path) -> str:
    """Return the message that no server runs the queue in `folder`, with the command that starts one."""
    return f"no server runs this queue: `quorate federation serve {quote_path(folder)} --identity FOLDER` starts one"


def _wait_for_queue(held: Queue) -> None:
    """Block until all training runs have ended, and print why they are waiting whenever that changes."""
    from quorate.sites.queue.entries import OVER

    said = list[str]()
    while pending := [each for each in held.refresh() if each.state not in OVER]:
        if not held.is_served():
            lines = [_no_server_message(held.folder)]
        elif (first := pending[0]).state == "running" and not first.why:
            lines = [
                f"`{first.name}` runs",
                *(f"`{each.name}` waits for its turn; {each.why}".removesuffix("; ") for each in pending[1:]),
            ]
        else:
            lines = [f"`{each.name}` waits: {each.why}" for each in pending if each.why]
        for line in lines:
            if line not in said:
                err_console.print(escape_line(line))
        said = lines
        time.sleep(_LOOK)


def start(folder: Folder, name: Name) -> None:
    """Let a training run start without waiting for sites that are away or have not decided yet."""
    from quorate.sites.queue.entries import Queue

    entry = Queue.open(folder).start(name)
    write_output(f"training `{entry.name}` begins when enough sites take part, without those that have not decided")


def cancel(folder: Folder, name: Name) -> None:
    """Cancel a waiting or running training run."""
    from quorate.sites.queue.entries import Queue

    entry = Queue.open(folder).cancel(name)
    run = Queue.open(folder).run(entry.name)
    write_output(f"training `{entry.name}` is cancelled{f'; its progress so far is in {run}' * run.exists()}")


def repeat(folder: Folder, name: Name) -> None:
    """Queue a new training run that starts from scratch with the recipe of an existing one."""
    from quorate.sites.queue.entries import Queue

    write_output(f"training `{Queue.open(folder).repeat(name).name}` waits; it starts from scratch")

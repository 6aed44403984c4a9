"""The commands `quorate federation ...` that manage the trainings of a queue: submit, queue, start, cancel, repeat."""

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
from quorate.core.files import to_json, typed
from quorate.core.terminal import escape_line

if TYPE_CHECKING:
    from quorate.sites.queue.entries import Queue

Folder = Annotated[Path, typer.Argument(help="The queue's folder, on the server's machine.", show_default=False)]
Name = Annotated[str, typer.Argument(metavar="NAME", help="The training's name.", show_default=False)]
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
        help="Show a live page in browsers, at an address that is printed. Without HOST, on this machine only.",
        show_default="none",
    ),
]
_FEWEST = 3  # clients for which a recipe is checked, if there are none yet
_EVENTS = 10  # that are shown
_LOOK = 0.5  # seconds between two looks at the queue


def check_allowed_hosts(names: list[str] | None, page: str | None, metrics: str | None) -> Sequence[str]:
    """Return the names of `--allow-host`, and refuse them if nothing is served over HTTP."""
    if names and page is None and metrics is None:
        raise RecipeError("--allow-host is for --page and --metrics, and neither is given", "--page 8080")
    return names or ()


def submit(
    folder: Folder,
    recipe: Annotated[Path, typer.Argument(help="Its recipe, a TOML file.", show_default=False)],
    name: Annotated[str, typer.Option(help="The training's name. Default: the recipe's.")] = "",
    priority: Annotated[int, typer.Option(help="Trainings with a larger number come first.")] = 0,
) -> None:
    """Add a training to a queue, or change one that waits."""
    from quorate.sites.queue.entries import Queue
    from quorate.sites.queue.recipes import resolved

    held = Queue.open(folder)
    resolved(recipe, recipe.stem, max(_FEWEST, len(held.sites())))
    entry = held.submit(recipe, name, priority)
    write_output(f"training `{entry.name}` waits; quorate federation queue {folder} shows it")


def queue(
    folder: Folder,
    wait: Annotated[bool, typer.Option("--wait", help="Wait until all trainings are over, and say why.")] = False,
    as_json: Json = False,
) -> None:
    """Show the trainings of a queue, its clients, and what happened last."""
    from quorate.sites.queue.entries import Queue

    held = Queue.open(folder)
    if wait:
        _wait(held)
    entries, sites, events, served = held.entries(), held.sites(), held.events(), held.is_served()
    if not served:  # the file has what the last server knew
        sites = [site | {"state": "away", "since": ""} if site["state"] == "connected" else site for site in sites]
    if as_json:
        dumped = [each.model_dump() for each in entries]
        print(to_json({"trainings": dumped, "sites": sites, "events": events, "served": served}))
        return
    if not served:
        out_console.print(Text(_no_server(folder)))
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


def _no_server(folder: Path) -> str:
    return f"no server runs this queue: `quorate federation serve {typed(folder)} --identity FOLDER` starts one"


def _wait(held: Queue) -> None:
    """Wait until all trainings are over, and print what they wait for whenever that changes."""
    from quorate.sites.queue.entries import OVER

    said = list[str]()
    while pending := [each for each in held.refresh() if each.state not in OVER]:
        if not held.is_served():
            lines = [_no_server(held.folder)]
        elif (first := pending[0]).state == "running" and not first.why:
            lines = [f"`{first.name}` runs", *(f"`{each.name}` waits for its turn" for each in pending[1:])]
        else:
            lines = [f"`{each.name}` waits: {each.why}" for each in pending if each.why]
        for line in lines:
            if line not in said:
                err_console.print(escape_line(line))
        said = lines
        time.sleep(_LOOK)


def start(folder: Folder, name: Name) -> None:
    """Let a training begin without the connected sites that have not decided yet."""
    from quorate.sites.queue.entries import Queue

    entry = Queue.open(folder).start(name)
    write_output(f"training `{entry.name}` begins when enough sites take part, without those that have not decided")


def cancel(folder: Folder, name: Name) -> None:
    """End a training that waits or runs."""
    from quorate.sites.queue.entries import Queue

    entry = Queue.open(folder).cancel(name)
    run = Queue.open(folder).run(entry.name)
    write_output(f"training `{entry.name}` is cancelled{f'; what it has learnt until now is in {run}' * run.exists()}")


def repeat(folder: Folder, name: Name) -> None:
    """Begin a training anew, with the recipe of another one."""
    from quorate.sites.queue.entries import Queue

    write_output(f"training `{Queue.open(folder).repeat(name).name}` waits; it begins anew")

"""The commands `quorate federation ...` that manage the trainings of a queue: submit, queue, cancel and repeat."""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import typer
from rich.table import Table

from quorate.cli.federation_identity import write_output
from quorate.cli.options import Json, out_console
from quorate.core.errors import RecipeError
from quorate.core.files import to_json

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
    wait: Annotated[bool, typer.Option("--wait", help="Until all trainings are over.")] = False,
    as_json: Json = False,
) -> None:
    """Show the trainings of a queue, its clients, and what happened last."""
    from quorate.sites.queue.entries import OVER, Queue

    held = Queue.open(folder)
    while wait and any(each.state not in OVER for each in held.entries()):
        time.sleep(_LOOK)
    entries, sites, events = held.entries(), held.sites(), held.events()
    if as_json:
        print(to_json({"trainings": [each.model_dump() for each in entries], "sites": sites, "events": events}))
        return
    trainings = Table("training", "state", "priority", "since", "why", box=None)
    for each in entries:
        since = each.ended or each.started or each.submitted
        trainings.add_row(each.name, each.state, str(each.priority), since[:16].replace("T", " "), each.why)
    clients = Table("client", "state", "trainings", box=None)
    for site in sites:
        decisions = (f"{name}: {each['state']}" for name, each in site["trainings"].items())
        clients.add_row(site["name"], site["state"], ", ".join(decisions))
    out_console.print(trainings, clients, sep="\n\n")
    for line in events[-_EVENTS:]:
        training = f"{line['training']}: " if line["training"] else ""
        out_console.print(f"{line['time'][:19].replace('T', ' ')} {training}{line['text']}", markup=False)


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

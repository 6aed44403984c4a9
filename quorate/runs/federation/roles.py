"""Entry points that start a federation's server or client, for any kind of recipe.

The server of a `federated` program sends requests to its clients. Other programs have ranks that exchange messages,
which the server relays.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from quorate.network.identity.credentials import ServerIdentity
from quorate.runs import run_folder
from quorate.runs.federation import client, server
from quorate.runs.federation.handshake import Log, log_to_stderr
from quorate.runs.federation.operators import Ports
from quorate.runs.federation.relayed import relayed_client, relayed_server
from quorate.runs.recipe.private_defaults import with_private_defaults, with_stored_privacy
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.recorder import Progress


def serve(
    recipe: Recipe,
    identity: ServerIdentity,
    where: Path,
    data: Path | None = None,
    ports: Ports | None = None,
    progress: Progress | None = None,
    log: Log = log_to_stderr,
) -> dict[str, Any]:
    """Run a federation's server; see `serve` in `server` and `relayed_server`."""
    if not recipe.plan(recipe.workers).federated:
        return relayed_server.serve(recipe, identity, where, data, ports, progress, log)
    if not (where / "run.json").exists():
        recipe = with_private_defaults(recipe)
    elif run_folder.read(where)["recipe"] is not None:
        recipe = with_stored_privacy(recipe, run_folder.read_run_recipe(where))
    return server.serve(recipe, identity, where, data, ports, progress, log)


def join(
    bundle: Path,
    recipe: Recipe,
    data: Path | None = None,
    part: tuple[int, int] | None = None,
    home: Path | None = None,
    give_up: float | None = None,
    log: Log = log_to_stderr,
    *,
    device: str | None = None,
    threads: int | None = None,
) -> dict[str, float | None]:
    """Run a client; see `join` in `client` and `relayed_client`."""
    if recipe.plan(recipe.workers).federated:
        recipe = with_private_defaults(recipe)
        return client.join(bundle, recipe, data, part, home, give_up, log, device=device, threads=threads)
    return relayed_client.join(bundle, recipe, data, part, home, give_up, log, device=device, threads=threads)

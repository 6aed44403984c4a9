"""Initial weights that only the server has. Clients get the whole file, since rounds carry only what is trained."""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from quorate.core import registry
from quorate.core.errors import RunError
from quorate.core.files import file_sha256
from quorate.core.pinned_weights import find_tensor_file, read_pinned_digest
from quorate.engines.grpc.listener import Serve
from quorate.engines.grpc.protocol import SETTING
from quorate.engines.grpc.weights import METHOD, NotOffered, download, make_handler
from quorate.network.channels import back_off
from quorate.network.identity.credentials import ClientIdentity, ServerIdentity
from quorate.runs import run_folder
from quorate.runs.federation.agreement import _numeric_hash
from quorate.runs.recipe.builders import WEIGHTS
from quorate.runs.recipe.recipe import Recipe

_FIRST_PAUSE = 0.3  # seconds
_LONGEST_PAUSE = 3.0


def find_weights(recipe: Recipe) -> Path | None:
    """Return the path of the initial weights; None without any, or if `weights` is an argument of the task itself."""
    task = recipe.tables["task"]
    if WEIGHTS not in task or WEIGHTS in registry.settings(registry.find("task", task["name"], recipe.folder)):
        return None
    return recipe._received_weights or find_tensor_file(recipe.folder / task[WEIGHTS])


def offer_weights(recipe: Recipe, identity: ServerIdentity) -> dict[str, Serve]:
    """Return the server's handler for downloads by its method's name; {} if it has no weights."""
    path = find_weights(recipe)
    if path is None or not path.is_file():
        return {}
    return {METHOD: make_handler(identity, path)}


def identify_evaluated_weights(recipe: Recipe) -> dict[str, float]:
    """Return the handshake fact by which all parties of an evaluation have the same model; {} for other programs."""
    path = find_weights(recipe)
    if path is None or not recipe._evaluates_model:
        return {}
    return {f"{SETTING}content of task.weights": _numeric_hash(file_sha256(path))}


def require_same_weights(recipe: Recipe, where: Path) -> None:
    """Record the SHA-256 of an evaluated model, and refuse to resume with another: the answers would mix both."""
    path = find_weights(recipe)
    if path is None or not recipe._evaluates_model:
        return
    digest = file_sha256(path)
    if run_folder.read(where).get("weights_sha256", digest) != digest:
        raise RunError(f"`{path}` has changed since this evaluation began", "restore it, or begin a new run")
    run_folder.update(where, {"weights_sha256": digest})


async def receive_weights(
    recipe: Recipe, identity: ClientIdentity, home: Path, give_up: float | None, log: Callable[[str], None]
) -> Recipe:
    """Return a recipe that loads the server's weights, unless this client continues a model of its own.

    Args:
        give_up: The seconds after which to stop trying; None: never.

    Raises:
        QuorateError: If the server has no weights, or not those that the recipe names.
    """
    own = find_weights(recipe)
    if own is None:
        return recipe
    expected = read_pinned_digest(recipe.tables["task"][WEIGHTS])
    if expected is None and own.is_file() and not recipe._evaluates_model:
        log(f"this client loads its own {own}, whose frozen parameters and constant buffers must be the server's")
        return recipe
    log("this client asks the server for the model's weights")
    began = time.monotonic()
    for attempt in itertools.count():
        try:
            path = await download(identity, recipe.federation, home / WEIGHTS, expected)
        except NotOffered as error:
            if expected is None:  # else the server has a queue, and is between two runs
                raise RunError(
                    "the recipe has `weights`, but the server's recipe has none", "join with the server's recipe"
                ) from error
            path = None
        if path is not None:
            log(f"the server's weights have arrived; their SHA-256 is {path.stem}")
            break
        if give_up is not None and time.monotonic() - began >= give_up:
            raise RunError(f"the server's weights have not arrived within {give_up:.0f} seconds", "a larger --give-up")
        await back_off(attempt, _FIRST_PAUSE, _LONGEST_PAUSE)
    return replace(recipe, _received_weights=path)

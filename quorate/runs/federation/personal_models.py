"""Saves and loads the personal models of a simulated federation's clients in the run folder."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from torch import Tensor

from quorate.core import checkpoint
from quorate.core.doubts import Doubt, require_accepted
from quorate.core.errors import RunError
from quorate.core.trees import Tree, branch
from quorate.federated.client import BUFFERS, Client, make_client
from quorate.runs import run_folder
from quorate.runs.recipe.recipe import Recipe
from quorate.training.training import Training

PERSONAL = "personal"


def save_personal_models(
    where: Path, step: int, clients: Client, parameters: Tensor, memory: Callable[[int], Tree]
) -> None:
    """Save the state of each client whose personal parameters differ from the server's `parameters` (d,)."""
    own = {}
    for client in range(clients.size):
        held = memory(client)
        if held and clients.personal(parameters, held) is not parameters:
            own[client] = {name: branch(held, name) for name in ("algorithm", BUFFERS) if name in held}
    if own:
        checkpoint.write(where / PERSONAL, step, 0, 1, {}, own, {})


def load_personal_parameters(run: Path, recipe: Recipe, training: Training, parameters: Tensor, client: int) -> Tensor:
    """Load a client's personal parameters (d,); they are the server's if it has no personal model.

    Args:
        run: the run's folder.
        parameters: the server's parameters (d,).

    Raises:
        RunError: if there is no such client.
    """
    size = recipe.workers
    if not 0 <= client < size:
        raise RunError(
            f"`{run}` has clients 0 to {size - 1}, and no client {client}", "leave out --client for the global model"
        )
    clients = make_client(recipe.program, training, recipe.exchange, size)
    kept = checkpoint.latest(run / PERSONAL, 1)
    return clients.personal(parameters, {} if kept is None else kept.own.get(client, {}))


def require_trained(run: Path, recipe: Recipe, training: Training, client: int | None) -> None:
    """Raise `DataError` if the server's model is used, although the clients have kept a part of it to themselves."""
    from quorate.runs.model.continuing import lacks_global_model

    has_local_buffers = training.task.buffers.name == "local" and training.layout.buffers > 0
    is_partial = has_local_buffers or lacks_global_model(recipe.program.keywords.get("algorithm"))
    if not is_partial or "rank" in run_folder.read(run):  # a client's folder holds its own model
        return
    what = "running statistics" if has_local_buffers else "layers"
    text = f"this is the global model of `{run}`, in which the clients' personal {what} are untrained"
    if client is not None:
        text += f", since it has none of client {client}"
    hint = "give --client I, or `client=` in Python; a site has its own in its folder `model`"
    require_accepted(Doubt.GLOBAL, text, hint)

"""Chooses what `quorate serve` starts, by the run's task and this machine's role."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path

from quorate.core.errors import RecipeError
from quorate.serving import tasks
from quorate.serving.endpoint import roles
from quorate.serving.endpoint.roles import NextSettings, Running
from quorate.serving.tiers.batching import BatchSettings


@dataclass(frozen=True)
class Asked:
    """The options with which a model is to be served.

    Args:
        run: the run's folder.
        data: the folder of data sets, if it has moved.
        role: "device", "edge" or "cloud", "leader" or "worker"; None: this machine has the whole model.
        client: number of the client whose personal model is served; None for the global model.
        identity: the folder of `quorate federation init`.
        listen: HOST:PORT for other machines; None: the federation's port, on all networks.
        following: how the next tier is reached; None: there is none.
        invitation: the bundle of `quorate federation invite`.
        timeout: seconds after which an unanswered computation is moved to another machine.
        log: receives lines about other machines.
        device: The device that computes, such as "cpu" or "cuda:0".
        precision: The precision of the computation, as in [training].
    """

    run: Path
    settings: BatchSettings
    data: Path | None = None
    role: str | None = None
    client: int | None = None
    identity: Path | None = None
    listen: str | None = None
    following: NextSettings | None = None
    invitation: Path | None = None
    timeout: float = 1.0
    log: Callable[[str], None] = lambda text: None
    device: str = "cpu"
    precision: str = "float32"


def running(asked: Asked) -> AbstractContextManager[Running]:
    """Return a context manager that serves a run's model in the requested role, and yields its `Running` state.

    Raises:
        QuorateError: if the model can't be served in this way.
    """
    own = tasks.find_task_module(asked.run)
    if own is not None:
        found: AbstractContextManager[Running] = own.running(asked)
        return found
    if asked.role is None:
        return roles.serve_whole_model(
            asked.run, asked.data, asked.client, asked.settings, asked.device, asked.precision
        )
    if asked.device != "cpu" and asked.role in ("device", "edge", "cloud"):
        raise RecipeError(f"--as {asked.role} computes on the CPU only", "leave out --device, or --as")
    if asked.precision != "float32" and asked.role in ("device", "edge", "cloud"):
        raise RecipeError(f"--as {asked.role} computes in float32 only", "leave out --precision, or --as")
    if asked.role == "device":
        assert asked.following is not None
        return roles.serve_device_tier(asked.run, asked.data, asked.following, asked.settings, asked.log)
    if asked.role in ("edge", "cloud"):
        assert asked.identity is not None
        return roles.serve_upper_tier(
            asked.run, asked.data, asked.role, asked.identity, asked.listen, asked.settings, asked.following, asked.log
        )
    raise RecipeError(f"--as {asked.role} is for language models", "--as device, --as edge or --as cloud")

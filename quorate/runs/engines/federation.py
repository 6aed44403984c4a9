"""The engine for a federation over gRPC: a server that holds the run folder, optionally with local client processes."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any, ClassVar

from quorate.core import extras
from quorate.core.errors import QuorateError, RecipeError
from quorate.core.log import Problem, log_to_stderr
from quorate.runs import run_folder
from quorate.runs.devices import choose_shared_device, require_tolerance, with_settings
from quorate.runs.engines import Engine, Prepared
from quorate.runs.open_run import Log, OpenRun
from quorate.runs.recipe.recipe import Recipe
from quorate.training.prepared import PreparedTask


class Federation(Engine):
    """Begins a run with all clients on this machine, or resumes the server of any federation."""

    holds_folder: ClassVar[bool] = False
    conducts_studies: ClassVar[bool] = True
    workers_load_task: ClassVar[bool] = True
    shares_device: ClassVar[bool] = True
    _topics_of_children: ClassVar[tuple[str, ...]] = ("effects", "study")

    def configure(
        self, recipe: Recipe, device: str | None, threads: int | None, log: Log
    ) -> tuple[Recipe, dict[str, Any]]:
        """Choose the device that the local clients share; as at a real site, it is not stored in their recipe."""
        chosen = choose_shared_device(recipe, device, log)
        require_tolerance(recipe, chosen, threads or 1)
        return with_settings(recipe, "processes", device="cpu"), {"device": chosen, "threads": threads or 1}

    def _configure_resumed(
        self, recipe: Recipe, where: Path, device: str | None, threads: int | None, log: Log
    ) -> tuple[Recipe, dict[str, Any]]:
        """Configure the local clients of a stopped run; a server with clients elsewhere has nothing to configure."""
        facts = run_folder.read(where)
        if facts.get("here"):
            return super()._configure_resumed(recipe, where, device, threads or facts.get("threads"), log)
        if device or threads:
            raise RecipeError(
                "the server of a federation computes on the CPU, and each site chooses for itself",
                "give --device and --threads to `quorate federation join` or `attend`",
            )
        return recipe, {}

    def prepare(self, recipe: Recipe, size: int, data: Path | None, log: Log) -> Prepared:
        """Prepare the run, if the recipe is a federation's and the packages for it are installed."""
        _require_installed()
        from quorate.runs.federation.handshake import require_federated

        require_federated(recipe)
        return super().prepare(recipe, size, data, log)

    def facts(self, recipe: Recipe, size: int, training: PreparedTask, log: Log) -> dict[str, Any]:
        """Return the entries that say that all clients are processes of this machine."""
        from quorate.runs.federation.encryption_library import describe_fallback

        for warning in describe_fallback(recipe):
            log(warning)
        return {"batching": "exact", "here": True}

    def carry_out(self, run: OpenRun) -> dict[str, Any]:
        """Launch the server and clients as local processes, or resume only the server; return the result."""
        _require_installed()
        from quorate.runs.federation import local

        facts = run_folder.read(run.where)
        if facts.get("here"):
            return local.launch_processes(run.where, run.size, run.show, run.poll)
        return local.resume_server(run.where, run.progress)

    def notify_finished(self, where: Path) -> None:
        """Tell clients that are still trying to connect that the run has finished."""
        if "identity" not in run_folder.read(where):
            return
        _require_installed()
        from quorate.runs.federation import ended

        try:
            ended.inform_clients(where)
        except QuorateError as error:
            log_to_stderr(Problem(f"can't notify the clients that the run has finished: {error.problem}"))
        except KeyboardInterrupt:  # no failure: the run is finished
            log_to_stderr("stopped notifying clients; run the same command again to continue")


def _require_installed() -> None:
    """Raise an error unless gRPC and cryptography are installed, and silence gRPC's logging."""
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # it would log every rejected connection
    extras.require("federations over a network", "grpc", "cryptography")

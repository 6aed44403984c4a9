"""The engine for a federation over gRPC: a server that holds the run folder, optionally with local client processes."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any, ClassVar

from quorate.core import extras
from quorate.core.errors import QuorateError
from quorate.core.log import Problem, log_to_stderr
from quorate.runs import run_folder, workloads
from quorate.runs.devices import choose_shared_device, require_tolerance, with_settings
from quorate.runs.engines import Engine, Prepared
from quorate.runs.open_run import Log, OpenRun
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.self_check import run_self_check
from quorate.runs.validation import check_study, has_study
from quorate.tasks.data import readable


class Federation(Engine):
    """Begins a run with all clients on this machine, or resumes the server of any federation."""

    holds_folder: ClassVar[bool] = False

    def configure(
        self, recipe: Recipe, device: str | None, threads: int | None, log: Log
    ) -> tuple[Recipe, dict[str, Any]]:
        """Choose the device that the local clients share; as at a real site, it is not stored in their recipe."""
        chosen = choose_shared_device(recipe, device, log)
        require_tolerance(recipe, chosen, threads or 1)
        return with_settings(recipe, "processes", device="cpu"), {"device": chosen, "threads": threads or 1}

    def prepare(self, recipe: Recipe, size: int, data: Path | None, log: Log) -> Prepared:
        """Load the task as the server does; each client loads its own shard."""
        _require_installed()
        from quorate.runs.federation.encryption_library import describe_fallback, require_library
        from quorate.runs.federation.handshake import load_federated_training, require_federated

        require_federated(recipe)
        require_library(recipe)
        for warning in describe_fallback(recipe):
            log(warning)
        with readable():
            training = load_federated_training(recipe, data, None if recipe.plan(size).trains else size)
        if not recipe.plan(size).trains:  # no process is started for a study whose sites or columns don't fit
            workloads.workload_for_recipe(recipe, size).require_possible(recipe, training)
            for note in training.task.notes:
                log(note)
        if has_study(recipe):
            check_study(recipe, recipe.training(size, data))
        self.warn_of_memory(recipe, size, training, log)
        recipe, findings, _ = run_self_check(recipe, size, training, simulated=False)
        findings.log(log)
        facts = {"batching": "exact", "parameters": training.layout.numel, "here": True}
        facts |= run_folder.base_model_facts(training) | findings.as_facts()
        return Prepared(
            recipe.with_task(training.task.settled), training, facts | run_folder.skipped_sample_facts(training)
        )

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

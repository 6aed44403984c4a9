"""Real processes, one for each rank: started on this machine, or by torchrun on several."""

from __future__ import annotations

import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any, ClassVar

from quorate.core.devices import resolve_device
from quorate.core.torchrun import under_torchrun
from quorate.engines.processes.launcher import launch
from quorate.runs import run_folder
from quorate.runs.engines import Engine
from quorate.runs.open_run import Log, OpenRun
from quorate.runs.recipe.given import pack_objects
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.recorder import Progress
from quorate.runs.validation import refuse_study
from quorate.training.prepared import PreparedTask


class Processes(Engine):
    """Starts a process for each rank, which `quorate.runs.process_worker` runs."""

    shows_progress: ClassVar[bool] = False
    conducts_studies: ClassVar[bool] = True
    workers_load_task: ClassVar[bool] = True
    own_folder: Path | None = None
    """Under a launcher, the run folder on this machine; None: the same path as on the first machine."""
    shares_result = False
    """Under a launcher, whether all ranks get the result, and not only rank 0."""

    def take_part(
        self, create: Callable[[], Path], recipe: Recipe, data: Path | None, progress: Progress | None
    ) -> dict[str, Any] | None:
        """Run this process as one rank if torchrun started it, and return the result; otherwise return None."""
        if not under_torchrun():
            return None
        from quorate.runs import process_worker

        timeout = recipe.processes.timeout
        _, result = process_worker.run_under_torchrun(
            create, progress, timeout, data, self.own_folder, self.shares_result
        )
        return result

    def configure(
        self, recipe: Recipe, device: str | None, threads: int | None, log: Log
    ) -> tuple[Recipe, dict[str, Any]]:
        """Refuse `--device cuda` on a machine without a GPU, before a folder is written or a worker is started."""
        configured = super().configure(recipe, device, threads, log)
        if device == "cuda" and not under_torchrun():
            resolve_device(device)
        return configured

    def _require_study(self, recipe: Recipe) -> None:
        """Refuse a [study] under a launcher, where a process may have the data of its own rank only."""
        if under_torchrun():
            refuse_study(recipe, "under torchrun")

    def load(self, recipe: Recipe, size: int, data: Path | None) -> PreparedTask:
        """Load the task; under a launcher, each process may have only the data of its own rank."""
        return recipe.training(size, data, divided=True) if under_torchrun() else super().load(recipe, size, data)

    def facts(self, recipe: Recipe, size: int, training: PreparedTask, log: Log) -> dict[str, Any]:
        """Check that an `adaptive` codec is usable, and return no entries.

        There are none because the ranks choose after measuring their links.
        """
        if recipe.chooses_codec:
            from quorate.runs import codec_selection

            codec_selection.find_adaptive_codec(recipe, size)
        return {}

    def resize(self, where: Path, size: int, log: Log) -> None:
        """Make the run folder rank 0's copy, then change the run to `size` workers."""
        run_folder.take_over(where)
        super().resize(where, size, log)

    def carry_out(self, run: OpenRun) -> dict[str, Any]:
        """Launch a local worker process for each rank, wait for them, and return the run's result."""
        where, size = run.where, run.size
        run_folder.take_over(where)
        with tempfile.TemporaryDirectory(prefix="quorate-") as private:
            words = [sys.executable, "-m", "quorate", "worker", str(where)]
            commands = [
                [*words, str(rank), str(size), str(Path(private) / "store"), *["--show"] * (run.show and rank == 0)]
                for rank in range(size)
            ]
            launch(commands, Path(private), run.recipe.plan(size).may_leave, run.poll, pack_objects(run.recipe))
        return run_folder.recorded_result(where)

"""Real workers that may join and leave, under a coordinator on this machine; see `quorate.runs.elastic_coordinator`."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from secrets import token_hex
from typing import Any, ClassVar

from quorate.core.errors import RecipeError
from quorate.core.settings import EarlyStoppingSettings
from quorate.core.warning_kinds import DataLimit
from quorate.runs import run_folder
from quorate.runs.elastic_coordinator import Options as Options
from quorate.runs.elastic_coordinator import coordinate, resolve_quorum
from quorate.runs.elastic_worker import load_elastic_training, require_elastic
from quorate.runs.engines import Engine, Prepared
from quorate.runs.engines.simulator import choose_adaptive_codec
from quorate.runs.open_run import Log, OpenRun
from quorate.runs.recipe.recipe import Recipe
from quorate.training.prepared import PreparedTask

_NO_EARLY_STOPPING = (
    "[early_stopping] has no effect with --elastic, because the worker that keeps the best model may leave"
)


class Elastic(Engine):
    """The engine that starts the initial workers, and tolerates the failure of some.

    Args:
        options: the options of a new run; a resumed run uses those stored in its folder.
    """

    on_gpus: ClassVar[bool] = False

    def __init__(self, options: Options | None = None) -> None:
        self.options = options or Options()

    def with_options(self, **given: Any) -> Elastic:
        """Return the engine with the given options: quorum, listening address, and respawning of failed workers."""
        chosen = {name: value for name, value in given.items() if value is not None}
        return Elastic(replace(self.options, **chosen))

    def load(self, recipe: Recipe, size: int, data: Path | None) -> PreparedTask:
        """Load the task for workers that each have access to all data."""
        require_elastic(recipe, size)
        resolve_quorum(size, self.options.minimum)
        return load_elastic_training(recipe, data)

    def initial_member_count(self, recipe: Recipe, size: int) -> int | None:
        """Return `size`, since an elastic run starts with all requested workers as members."""
        return size

    def prepare(self, recipe: Recipe, size: int, data: Path | None, log: Log) -> Prepared:
        """Prepare the run as the base engine does, but without early stopping, which only a stored run may have."""
        if recipe._shards_optimizer_state(size) and not recipe.rules.before_0_10:
            raise RecipeError(
                "each worker has the only copy of a part of the optimizer's state, so workers can't change",
                'leave out --elastic; or name = "synchronous_sgd" in [program]',
            )
        if recipe.early_stopping.metric is None:
            return super().prepare(recipe, size, data, log)
        if not recipe.rules.before_0_10:
            raise RecipeError(_NO_EARLY_STOPPING, "leave out [early_stopping], or --elastic")
        log(DataLimit(_NO_EARLY_STOPPING))
        prepared = super().prepare(replace(recipe, early_stopping=EarlyStoppingSettings()), size, data, log)
        return prepared._replace(facts={**prepared.facts, "selection_warning": _NO_EARLY_STOPPING})

    def facts(self, recipe: Recipe, size: int, training: PreparedTask, log: Log) -> dict[str, Any]:
        """Return the run's metadata: a new token, the quorum, host and respawn options, and the codec choice."""
        options = self.options
        found = {"token": token_hex(8), "minimum": resolve_quorum(size, options.minimum)}
        return found | {
            "host": options.host,
            "respawn": options.respawn,
            **choose_adaptive_codec(recipe, size, training, log),
        }

    def resize(self, where: Path, size: int, log: Log) -> None:
        """Change the initial number of workers, and with it the quorum."""
        run_folder.update(where, {"workers": size, "minimum": resolve_quorum(size, None)})

    def carry_out(self, run: OpenRun) -> dict[str, Any]:
        """Run the coordinator with the run's recorded options, and return the run's result."""
        facts = run_folder.read(run.where)
        minimum = int(facts["minimum"])
        options = replace(
            self.options, respawn=facts["respawn"], host=facts["host"], log=run.log, progress=run.progress
        )
        return coordinate(run.where, run.size, minimum, options)

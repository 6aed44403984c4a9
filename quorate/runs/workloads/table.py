"""An embedding table of which a batch touches few rows."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar

import torch
from torch import Tensor

from quorate.core import limits, registry
from quorate.core.errors import DataError, RecipeError
from quorate.programs.parameter_servers.embedding_table import initial_optimizer_state
from quorate.runs.recipe.builders import WEIGHTS
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.workloads.replicated import Replicated
from quorate.tasks import Data, Task
from quorate.tasks.data import SKIP
from quorate.tasks.embeddings import Rows
from quorate.tasks.embeddings.trained import TrainedTable
from quorate.training.dense_table import count_row_bytes
from quorate.training.embedding_training import SparseTraining, look_up_rows
from quorate.training.prepared import PreparedTask
from quorate.training.stream_shards import require_batch

if TYPE_CHECKING:
    from quorate.runs.trace_sums import Forecast


class Table(Replicated):
    """An embedding table whose rows are sharded across servers."""

    on_gpus: ClassVar[bool] = False

    def load(self, recipe: Recipe, task: Any, size: int, device: str) -> PreparedTask:
        """Partition the data among the ranks that train; the table is made row by row."""
        if not isinstance(task.train, Data):
            require_batch(recipe.tables["program"].get("batch", 1))
            if recipe.tables["partition"] != {"name": "iid"}:
                raise RecipeError(
                    "each worker streams consecutive rows, which [partition] can't change", "leave out [partition]"
                )
        return SparseTraining(task, recipe.partition, recipe.plan(size).trainers, recipe.rand)

    def require_possible(self, recipe: Recipe, training: PreparedTask) -> None:
        """Run the base checks, and require that a server's dense embedding table fits in memory."""
        super().require_possible(recipe, training)
        is_ignored = WEIGHTS in recipe.tables["task"] and f"task.{WEIGHTS}" in self._explain_idle_settings(
            recipe, training
        )
        if is_ignored and recipe.run_rules is None:
            raise RecipeError(
                f"`{WEIGHTS}` can't be loaded: a table of embeddings begins with the task's initial rows",
                "leave it out, and name the earlier files in `file`, too",
            )
        _require_memory(recipe, training, "a server's dense table", recipe.tables["program"].get("servers", 1))

    def _explain_idle_settings(self, recipe: Recipe, training: PreparedTask) -> dict[str, str]:
        """Return the settings of every task that apply to modules only, unless the task reads them itself."""
        own = registry.settings(registry.find("task", recipe.tables["task"]["name"], recipe.folder))
        reasons = {
            WEIGHTS: "a table of embeddings begins with the task's initial rows",
            SKIP: "no samples are left out for a table of embeddings",
        }
        return {f"task.{key}": reason for key, reason in reasons.items() if key not in own}

    def resolve_open_settings(
        self, recipe: Recipe, size: int, training: PreparedTask, *, simulated: bool
    ) -> tuple[Recipe, dict[str, Any]]:
        """Resolve open settings; for a simulation, first require that all dense tables fit in memory together."""
        if simulated:
            _require_memory(recipe, training, "the dense tables of all simulated servers", 1)
        return super().resolve_open_settings(recipe, size, training, simulated=simulated)

    def collect_warnings(self, recipe: Recipe, training: PreparedTask) -> list[tuple[str, str]]:
        """Parse all streamed rows now, since a run finds a bad row only when it reaches it, and return their count."""
        train = training.task.train
        if isinstance(train, Data):
            return []
        clicks = sum(int(piece.y.sum()) for piece in train.read(0, len(train)))
        return [("data", f"all {len(train):,} training rows are valid; {clicks:,} of them are clicks")]

    def _restore_task(self, run: Path, recipe: Recipe, task: Any, tensors: Mapping[str, Tensor]) -> Task:
        """Return a task whose model looks up the trained rows."""
        table = Rows(*(tensors.get(name, torch.empty(0)) for name in Rows._fields))
        if table.ids.dim() != 1 or table.rows.shape != (len(table.ids), task.width) or (table.ids >= task.rows).any():
            raise DataError(
                f"`{run / 'parameters.safetensors'}` does not fit the task's table",
                "was the task changed since the run?",
            )
        look_up = partial(look_up_rows, initial=lambda ids: task.initial(ids, recipe.rand.fold("model")))
        model = partial(TrainedTable, table, look_up, task.model)
        train = task.train if isinstance(task.train, Data) else task.test
        return Task(model, task.loss, train, task.test, task.metrics, read_rows=task._read_rows)

    def forecast(self, recipe: Recipe, size: int, training: PreparedTask) -> Forecast:
        """Forecast the run's costs as if the embedding table had sparse storage."""
        return super().forecast(_with_sparse_storage(recipe), size, training)

    def forecast_step(self, recipe: Recipe, size: int, training: PreparedTask) -> Forecast:
        """Forecast one step's costs as if the embedding table had sparse storage."""
        return super().forecast_step(_with_sparse_storage(recipe), size, training)


def _is_dense(recipe: Recipe) -> bool:
    """Return whether the recipe's program sets `storage = "dense"` for the embedding table."""
    return bool(recipe.tables["program"].get("storage") == "dense")


def _with_sparse_storage(recipe: Recipe) -> Recipe:
    """Return the recipe with sparse storage, which sends the same bytes but does not allocate the whole table."""
    if not _is_dense(recipe):
        return recipe
    return replace(recipe, tables={**recipe.tables, "program": {**recipe.tables["program"], "storage": "sparse"}})


def _require_memory(recipe: Recipe, training: PreparedTask, what: str, parts: int) -> None:
    """Reject a dense table if one of its `parts` shards does not fit into this machine's memory."""
    if not (_is_dense(recipe) and isinstance(training, SparseTraining)):
        return
    like = training.initial(torch.empty(0, dtype=torch.int64))
    row = count_row_bytes(like, initial_optimizer_state(recipe.program.keywords["optimizer"], like))
    if problem := limits.describe_shortage(what, row * training.layout.rows / parts):
        raise RecipeError(problem, 'storage = "sparse" in [program], or fewer `bits` in [task]')

"""Deprecated functions, which Quorate itself does not use; see `core/old_names.txt`."""

from __future__ import annotations

from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, get_type_hints

from quorate.core.errors import RecipeError
from quorate.programs import require_trainable
from quorate.runs import run_folder
from quorate.runs.recipe.recipe import Recipe
from quorate.tasks import Task
from quorate.training.prepared import PreparedTask


def trains_tables(program: Any) -> bool:
    """Return whether a program is for embedding tables, according to the annotation of its `training`."""
    return getattr(get_type_hints(program).get("training"), "trains", "") == "table"


def require_dense(task: Any, program: str) -> Task:
    """Return the task if all workers hold its whole model; raise RecipeError for an embedding table."""
    if not isinstance(task, Task):
        raise RecipeError(f"`{program}` trains {task.called}, which elastic runs don't support", "leave out --elastic")
    return task


def require_divisible(recipe: Recipe, training: PreparedTask) -> None:
    """Raise RecipeError if the recipe's program can't train the model, as when split learning can't cut it."""
    require_trainable(recipe.program, training)


def recorded_end(where: Path, data: Path | None) -> AbstractContextManager[None]:
    """Lock the run folder while a server runs, and record the run's status there: running, stopped or failed."""
    return run_folder.hold_while_running(where, {"data": str(data.resolve()) if data else None})

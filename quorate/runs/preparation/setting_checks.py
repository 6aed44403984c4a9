"""Makes sure that a run uses every setting of its recipe, refuses it, or says why it has no effect.

What the run's parts read is known from the recipe alone; see `quorate.runs.recipe.run_parts`. It relies on the
program's `Plan`. The tests verify the plans of built-in programs by a trial, and a run verifies that of any other.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from pathlib import Path

from quorate.core.errors import RecipeError
from quorate.core.log import Notice
from quorate.core.program_traits import get_traits
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.recipe.run_parts import Consequence
from quorate.runs.recipe.used_settings import UnusedSetting
from quorate.runs.self_check import ANYWAY
from quorate.runs.workload import workload_for_recipe
from quorate.tasks.script import training_on_import
from quorate.training.prepared import PreparedTask

_MOST_FACTORS = 100_000  # of a schedule, that are computed before a run
_CALLS = {
    "codec": "`exchange(...)` or `exchange.encode`",
    "aggregator": "`exchange(...)` or `exchange.combine`",
    "pre_aggregator": "`exchange(...)` or `exchange.combine`",
    "attack": "`exchange(...)`, or `exchange.encode` and `exchange.combine`,",
    "collective": "`exchange(...)`",
    "sparse_collective": "`exchange(...)`",
}
"""The calls by which a program applies each table of its exchange."""


def refuse_unused(recipe: Recipe, size: int, members_change: bool = False) -> None:
    """Refuse a new run with a setting that its program can't use, or a script that trains on import; no task is loaded.

    Raises:
        RecipeError: With the setting, the reason, and what to type instead.
    """
    for setting in recipe._find_unused_settings(size, members_change):
        if setting.consequence is not Consequence.NOTED:
            raise setting.make_error(recipe.tables["program"]["name"])
    _refuse_training_on_import(recipe)


def _refuse_training_on_import(recipe: Recipe) -> None:
    """Refuse a task's script that trains when it is imported, since the run could begin with its trained model."""
    file = str(recipe.tables["task"].get("file"))
    if not recipe.task_properties.imports_script or not file.endswith(".py") or not recipe.self_check.enabled:
        return
    path = recipe.folder / file
    line = training_on_import(path if path.is_file() else Path(file))
    if line is not None:
        raise RecipeError(
            f"`{file}` trains when it is imported, in line {line}",
            f'put the training below `if __name__ == "__main__":`; {ANYWAY}',
        )


def find_idle(recipe: Recipe, size: int, training: PreparedTask) -> list[UnusedSetting]:
    """Return the settings that have no effect with this model, this number of ranks, and the other settings."""
    idle = {setting.name: setting for setting in recipe._find_unused_settings(size)}
    reasons = workload_for_recipe(recipe, size)._explain_idle_settings(recipe, training)
    if "learning_rate" in recipe._changed_settings and _keeps_learning_rate(recipe, size):
        reasons = {**reasons, "learning_rate": "its factor is 1 until the run ends"}
    for name in recipe._changed_settings:
        if name in reasons:
            idle.setdefault(name, UnusedSetting(name, reasons[name]))
    return list(idle.values())


def _keeps_learning_rate(recipe: Recipe, size: int) -> bool:
    """Return whether the schedule's factor is 1 in all steps or rounds, even if each worker's steps count singly."""
    schedule = recipe.program.keywords.get("learning_rate")
    length = recipe.steps or recipe.tables["program"].get("rounds")
    if schedule is None or not length or length * size > _MOST_FACTORS:
        return False
    return all(schedule(step, size) == 1 for step in range(length * size))


def try_own_program(
    recipe: Recipe,
    size: int,
    training: PreparedTask,
    idle: Collection[UnusedSetting],
    log: Callable[[str], None],
) -> bool:
    """Check that a user's program calls the components that the recipe sets.

    Args:
        idle: The settings that are already known to have no effect.

    Returns:
        Whether the program was simulated, so that the task must be loaded again.

    Raises:
        RecipeError: If the trial ends before the program has applied a table.
    """
    program = recipe.tables["program"]["name"]
    if not recipe._has_own_program:
        return False
    if get_traits(recipe.program).chooses_strategy:  # a trial would show only the choice for its own machines
        return False
    from quorate.runs.preparation.component_trial import find_uncalled

    expected = set(recipe._changed_settings) - {setting.name for setting in idle}
    uncalled = find_uncalled(recipe, size, training, expected)
    if uncalled is None:
        return False
    for table in uncalled.tables:
        reason = "the program never applies it"
        if uncalled.steps is not None:
            reason = f"the program does not apply it in its first {uncalled.steps:,} steps; later ones were not tried"
        elif table in _CALLS and size > 1:
            unused = UnusedSetting(table, reason, Consequence.REFUSED, f"call {_CALLS[table]} in the program")
            raise unused.make_error(program)
        is_declared = uncalled.steps is not None and hasattr(recipe.program.func, "plan")
        if recipe.self_check.enabled and not is_declared and (size > 1 or table not in _CALLS):
            instead = "if the program does use it, write `enabled = false` in [self_check]"
            raise UnusedSetting(table, reason, Consequence.REFUSED, instead).make_error(program)
        log(Notice(UnusedSetting(table, reason).describe()))
    return True

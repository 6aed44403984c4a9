"""Cross-validation and leave-one-site-out validation of models that are trained by gradient steps.

After the model of all training rows, a run trains one without each fold, or site, from the same initial parameters.
Each row is then predicted by the model that has not seen it, and the measures go into `study.json`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from quorate.core.errors import RecipeError
from quorate.runs.recipe.study_requests import has_study as has_study
from quorate.runs.recipe.study_requests import trains_folds as trains_folds

if TYPE_CHECKING:
    from quorate.runs.recipe.recipe import Recipe
    from quorate.statistics.results import Study
    from quorate.training.prepared import PreparedTask


def add_task_warnings(study: Study, recipe: Recipe) -> Study:
    """Return a study whose last validation warns of settings of [task] that change the meaning of its measures."""
    task = recipe.tables["task"]
    if not study.validations or not recipe.task_properties.reads_table:
        return study
    from quorate.core.warning_kinds import Expense
    from quorate.tasks.tabular.outcome import describe_class_weights

    *others, last = study.validations
    on_weights = map(Expense, describe_class_weights(task.get("class_weights")))  # they give up the calibration
    last = last.model_copy(update={"warnings": (*last.warnings, *on_weights)})
    return study.model_copy(update={"validations": (*others, last)})


def refuse_study(recipe: Recipe, where: str) -> None:
    """Refuse a [study] in a kind of run that would not carry it out.

    Args:
        where: The kind of run, such as "on Flower".
    """
    if has_study(recipe):
        raise RecipeError(
            f"[study] is not possible {where}",
            'leave it out; or use --simulate, --workers, or `quorate federation serve` with name = "federated"',
        )


def check_study(recipe: Recipe, training: PreparedTask, *, has_all_rows: bool = True) -> list[str]:
    """Reject a [study] that the loaded task does not allow, and return sentences on how many models it trains.

    Args:
        has_all_rows: Whether the task's rows are those of all sites, unlike the rows of a real server.
    """
    if not has_study(recipe):
        return []
    from quorate.runs.validation import checks

    checks.check_data(recipe, training, has_all_rows)
    return list(checks.describe_trainings(recipe, training))

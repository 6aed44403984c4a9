"""A federation with `lr = 0` is usually meant to evaluate a model, which it does not do reliably."""

from __future__ import annotations

from quorate.core.errors import RecipeError
from quorate.core.log import Notice
from quorate.runs.recipe.recipe import Recipe
from quorate.training.training import Training

_HINT = 'to score a model without changing it, write name = "evaluation" in [program], and leave out [optimizer]'


def check_zero_rate(recipe: Recipe, training: Training) -> list[Notice]:
    """Return a note if a new run's clients or server have a learning rate of 0.

    Raises:
        RecipeError: If the model would change all the same.
    """
    for table in ("optimizer", "outer_optimizer"):
        if recipe.tables.get(table, {}).get("lr") != 0 or recipe.run_rules is not None:
            continue
        if training.layout.buffers and training.task.buffers.name != "frozen":
            raise RecipeError(
                f"with lr = 0 in [{table}], rounds still move running statistics such as BatchNorm's, so the metrics"
                " would be those of another model",
                f"{_HINT}; to adapt only the statistics, lr = 1e-30",
            )
        return [Notice(f"with lr = 0 in [{table}], rounds train nothing, and only test rows are scored; {_HINT}")]
    return []

"""What a task's function declares about itself, so that commands know it before any data are loaded."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from quorate.core import registry


@dataclass(frozen=True, kw_only=True)
class TaskProperties:
    """A decorator by which a task's function declares its properties.

    Example:
        @TaskProperties(sample="one X-ray, not a patient")
        def my_task(*, data: Path) -> Task: ...

    Args:
        sample: What one sample is, and so what DP-SGD protects; or a function that describes it, given the recipe's
            [task] and the number of tokens in a sample.
        has_sequences: Whether the samples are sequences of text, and not rows or files.
        reads_table: Whether the task has the settings of `table`, and its module the function `shares`. Sites then
            agree on the columns, `regression` accepts the task, and a trained model predicts without the table.
        has_category_weights: Whether the model has weights for categories, ids or sparse features that a single person
            may have, and the task is not `reads_table`. A site with rules then requires noise, or `min_cell = 1`.
        reads_images: Whether the task has the settings `preprocessing` and `pixel_range` of `images`, and a pretrained
            model needs an image processor.
        generates_text: Whether the task has the settings and the model of `language_model`, as `generate` needs.
        streams_clicks: Whether the task has the settings and the model of `streamed_clicks`, as `predict` needs.
        imports_script: Whether the setting `file` names Python code that the task imports.
        untrained_model: The value of the setting `model` that names no pretrained model; None if no value names one.
        count_parameters: A function that estimates the number of parameters from the recipe's [task], so that a model
            that exceeds the memory is refused before it is built.
        model_settings: The settings that only one value of the setting `model` reads, each with that value.
    """

    sample: str | Callable[[Mapping[str, Any], int], str] = "one sample of the training data"
    has_sequences: bool = False
    reads_table: bool = False
    has_category_weights: bool = False
    reads_images: bool = False
    generates_text: bool = False
    streams_clicks: bool = False
    imports_script: bool = False
    untrained_model: str | None = None
    count_parameters: Callable[[Mapping[str, Any]], int] | None = None
    model_settings: Mapping[str, str] = field(default_factory=dict, hash=False)

    def __call__[Function: Callable[..., Any]](self, function: Function) -> Function:
        """Attach the properties to a task's function, and return that function."""
        function.task_properties = self  # type: ignore[attr-defined]
        return function


def find_properties(name: Any, folder: Path | None) -> TaskProperties:
    """Return the properties that a task declares; the defaults if it declares none, or there is no such built-in task.

    Args:
        name: The task's name in a recipe.
        folder: The recipe's folder. Pass None if the recipe is not trusted: a user's code is then never imported, and
            has the default properties.

    Raises:
        RecipeError: If the task can't be imported.
    """
    if not isinstance(name, str):
        return TaskProperties()
    is_allowed_code = ":" in name and folder is not None
    if not is_allowed_code and not registry.exists("task", name):
        return TaskProperties()
    return getattr(registry.find("task", name, folder), "task_properties", TaskProperties())


def find_run_properties(facts: Mapping[str, Any]) -> TaskProperties:
    """Return the properties of a stored run's task, given its `run.json`; this imports the task."""
    if "task" not in facts:  # the workers have run their own scripts
        return TaskProperties()
    return find_properties(facts["task"], Path(facts["recipe_folder"]))

"""Early stopping: a run ends when its model no longer improves, and its result is the best one that was evaluated."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from safetensors import SafetensorError
from safetensors.torch import load, save
from torch import Tensor

from quorate.core.errors import QuorateError, RecipeError
from quorate.core.files import write_atomically
from quorate.core.log import Notice, Problem
from quorate.core.metrics import higher_is_better, is_better, read_directions, to_mode
from quorate.core.settings import EarlyStoppingSettings
from quorate.core.warning_kinds import DataLimit, Expense, issue_warning
from quorate.training.training import Training

if TYPE_CHECKING:
    from quorate.runs.recipe.recipe import Recipe
    from quorate.training.prepared import PreparedTask

_KEPT = 4  # files of best models: those of the two complete checkpoints, and of incomplete ones
_NO_METRIC = "[early_stopping] has no effect, because it has no `metric`"
_NEVER_EVALUATED = "[early_stopping] has no effect, because the model is not evaluated before the last step"
_NEVER_MEASURED = (
    "[early_stopping] had no effect, because no evaluation produced a value for `{}`; the result is the last model"
)
_ON_TEST_DATA = "without validation data, early stopping selects the model on {}, so their metrics are optimistic"


class TrainingEnded(Exception):
    """Raised to stop the program when the model has not improved within the patience of early stopping."""


def require_measured(settings: EarlyStoppingSettings, measures: Collection[str]) -> str:
    """Return the name of the metric that early stopping monitors, after checking that the task computes it.

    Args:
        measures: names of the task's metrics.

    Raises:
        QuorateError: if the monitored metric is not among them.
    """
    name = "test_loss" if settings.metric == "loss" else str(settings.metric)
    if name not in measures:
        known = ", ".join(measures) or "nothing, as it has no test data"
        usual = "accuracy" if "accuracy" in measures else "loss"
        raise QuorateError(
            f"[early_stopping] needs `{name}`, but the task measures {known}",
            f'metric = "{usual}"' if measures else "leave out [early_stopping]",
        )
    return name


def require_selection(recipe: Recipe, training: Training) -> None:
    """Reject early stopping on a metric that the task does not compute, or whose direction is unknown.

    Raises:
        QuorateError: with what to type.
    """
    task, settings = training.task, recipe.early_stopping
    if task.validation is not None and not len(task.validation) and not task.validation.absent:
        raise QuorateError(
            "[early_stopping] needs validation data, but the task's validation set is empty",
            "add samples to the validation set",
        )
    has_data = len(task.test) or find_selection_data(task) == "validation" or recipe.program.keywords.get("held_out")
    require_measured(settings, ["test_loss", *task.metrics] if has_data else [])
    settings.with_direction(read_directions(task.metrics))


def find_selection_data(task: Any) -> str:
    """Return the data on which early stopping selects a loaded task's model: "validation" or "test"."""
    return "test" if task.validation is None and task.early_stopping.validation is None else "validation"


def require_effect(recipe: Recipe) -> None:
    """Reject a new run whose [early_stopping] could select nothing.

    Raises:
        RecipeError: with what to type.
    """
    problem = _explain_no_effect(recipe)
    if problem == _NO_METRIC:
        raise RecipeError(problem, 'add one, such as metric = "loss"; or leave out [early_stopping]')
    if problem:
        raise RecipeError(problem, "set a smaller `evaluate` in [record], above 0; or leave out [early_stopping]")


def _explain_no_effect(recipe: Recipe) -> str:
    """Return why the recipe's [early_stopping] selects nothing; "" if it does, or if there is none."""
    if recipe.early_stopping.metric is None:
        return _NO_METRIC if recipe.early_stopping.model_fields_set else ""
    if recipe.plan(recipe.workers).federated:
        return ""
    every = recipe.record.evaluate
    if every == 0 or (recipe.steps is not None and every >= recipe.steps):
        return _NEVER_EVALUATED
    return ""


def describe_selection(recipe: Recipe, training: PreparedTask) -> list[str]:
    """Return how early stopping selects the model, for `check` and the start of a run; a `Problem` is a warning."""
    settings = recipe.early_stopping
    if problem := _explain_no_effect(recipe):  # only a stored run gets here
        return [DataLimit(problem)]
    if settings.metric is None:
        return []
    if find_selection_data(training.task) == "test":
        is_federated = recipe.plan(recipe.workers).federated
        text = _ON_TEST_DATA.format("the clients' test data" if is_federated else "the test data")
        return [Notice(text) if settings.validation == 0 else DataLimit(text)]  # the default up to 0.9
    share = training.task.early_stopping.validation
    data = "the validation data" if share is None else f"a held-out {100 * share:g}% of each client's training data"
    return [f"early stopping selects the model by its {settings.metric.removeprefix('test_')} on {data}"]


def describe_result(recipe: Recipe, training: PreparedTask, has_selected: bool) -> dict[str, str]:
    """Return the entries of `run.json` that record how early stopping selected the model.

    Args:
        has_selected: whether any evaluation produced a metric value other than NaN.
    """
    metric = recipe.early_stopping.metric
    if metric is not None and not has_selected:
        return {"selection_warning": _NEVER_MEASURED.format(metric)}
    notes = describe_selection(recipe, training)
    warning = next((str(each) for each in notes if isinstance(each, Problem | Notice)), None)
    found = {} if warning is None else {"selection_warning": warning}
    if metric is None or warning == _NEVER_EVALUATED:
        return found
    return found | {"selected_on": find_selection_data(training.task)}


def make_best_model(recipe: Recipe, training: PreparedTask) -> BestModel | None:
    """Create the tracker of a run's best model; None if the recipe has no early stopping."""
    settings, task = recipe.early_stopping, training.task
    if settings.metric is None:
        return None
    declared = read_directions(task.metrics)
    if recipe.old_reading and settings.mode == "auto":
        settings = _continue_old_direction(settings, declared)
    validate = None
    if isinstance(training, Training) and task.validation is not None:
        validate = partial(training.validate, name=require_measured(settings, ["test_loss", *task.metrics]))
    return BestModel(settings.with_direction(declared), validate=validate)


def _continue_old_direction(settings: EarlyStoppingSettings, declared: Mapping[str, bool]) -> EarlyStoppingSettings:
    """Fix the metric's direction for a run of version 0.3 or earlier, which guesses it from the name.

    A warning is given if the guess is doubtful.
    """
    name = str(settings.metric)
    assumed, known = "loss" not in name and "error" not in name, higher_is_better(name, None, declared)
    if known != assumed:
        then = (
            'it keeps that assumption; if it is wrong, set mode = "min" or "max" in [early_stopping] of the run\'s'
            " recipe.toml"
            if known is None
            else "that is wrong, so the best model is selected only among the evaluations from now on"
        )
        began = f"this run began with the assumption that {'higher' if assumed else 'lower'} `{name}` is better"
        issue_warning(DataLimit(f"{began}; {then}"), stacklevel=2)
    return settings.model_copy(update={"mode": to_mode(assumed if known is None else known)})


@dataclass
class BestModel:
    """Tracks the best parameters (d,) evaluated so far, for early stopping.

    Args:
        settings: the monitored metric and the patience.
        validate: function that returns the metric of parameters on the validation data; None: select on the test data.
    """

    settings: EarlyStoppingSettings
    parameters: Tensor | None = None
    step: int = 0
    value: float = float("nan")
    since: int = 0
    """Evaluations without an improvement."""
    validate: Callable[[Tensor], float] | None = None
    _saved: int | None = field(default=None, init=False, repr=False)

    def save(self, folder: Path) -> dict[str, Any]:
        """Write the best parameters to the checkpoint folder, unless they are already saved.

        Return the state that `load` needs.
        """
        assert self.parameters is not None
        if self._saved != self.step:
            folder.mkdir(parents=True, exist_ok=True)
            path, self._saved = _best_model_path(folder, self.step), self.step
            write_atomically(path, save({"parameters": self.parameters.detach().cpu().contiguous()}))
            for old in sorted(each for each in folder.glob("best-*.safetensors") if each <= path)[:-_KEPT]:
                old.unlink()
        return {"step": self.step, "value": self.value, "since": self.since}

    def load(self, folder: Path, saved: Mapping[str, Any]) -> None:
        """Restore the best model from the state that `save` returned.

        If its file is unreadable, warn and start afresh.
        """
        path = _best_model_path(folder, int(saved["step"]))
        try:
            self.parameters = load(path.read_bytes())["parameters"]
        except (OSError, SafetensorError, KeyError):
            lost = f"`{path}` is missing or damaged: the result is the best model that is evaluated from now on"
            issue_warning(Expense(lost), stacklevel=2)
            return
        self.step, self.value, self.since = int(saved["step"]), float(saved["value"]), int(saved["since"])
        self._saved = self.step

    def measure(self, parameters: Tensor) -> dict[str, float]:
        """Return the validation metric of parameters, keyed by its recorded name; {} without validation data."""
        return {} if self.validate is None else {self._validated: self.validate(parameters)}

    @property
    def _validated(self) -> str:
        """The name of the early-stopping metric on validation data, such as `validation_loss`."""
        return f"validation_{str(self.settings.metric).removeprefix('test_')}"

    def evaluated(self, step: int, parameters: Tensor, measures: Mapping[str, float], *, last: bool = False) -> None:
        """Update the best model and patience after an evaluation.

        NaN is never best, and patience starts at the first value.

        Args:
            measures: the test metrics, and the validation metric that `measure` returned.

        Raises:
            QuorateError: if the task does not compute the monitored metric.
            TrainingEnded: if the patience is exhausted, unless this is the last evaluation.
        """
        value = measures[require_measured(self.settings, measures) if self.validate is None else self._validated]
        if is_better(value, self.value, self.settings.rises):
            self.parameters, self.step, self.value, self.since = parameters.clone(), step, value, 0
            return
        if self.parameters is None:
            return
        self.since += 1
        if not last and self.settings.patience and self.since >= self.settings.patience:
            name = self.settings.metric if self.validate is None else self._validated
            raise TrainingEnded(
                f"`{name}` has not improved since step {self.step}; the model of that step is the result"
            )


def _best_model_path(folder: Path, step: int) -> Path:
    return folder / f"best-{step:08d}.safetensors"

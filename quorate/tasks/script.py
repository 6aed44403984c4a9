"""Your own training script as a task: its functions are named in the recipe, and nothing in it changes.

file = "train.py"        # beside the recipe; importing it must not start the training
model = "Net"            # a class or function that makes the module
train = "train_data"     # a data set or a DataLoader, or a function that makes one

If a function that makes data has an argument `data`, it receives the folder of `--data`.
"""

from __future__ import annotations

import ast
import copy
import inspect
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Annotated, Any

from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, Dataset

from quorate.core import registry
from quorate.core.errors import RecipeError, nearest
from quorate.core.global_generators import after_import
from quorate.core.normalizer import unwrap_loss
from quorate.tasks import Task, TaskProperties, accuracy, accuracy_of_probabilities, own_loss
from quorate.tasks.common.signature import use_stored_model
from quorate.tasks.data.stored import make_placeholders
from quorate.tasks.readers import require_folder

_OWN_LOSS = "output.loss"
_LOSSES: dict[str, Callable[..., Any]] = {
    name: each
    for name, each in vars(functional).items()
    if name.endswith(("_loss", "cross_entropy", "_with_logits", "kl_div")) and not name.startswith("_")
}
_METRICS: dict[str, Callable[..., float]] = {
    "accuracy": accuracy,
    "accuracy_of_probabilities": accuracy_of_probabilities,
}
_OF_NUMBERS = ("huber_loss", "l1_loss", "mse_loss", "poisson_nll_loss", "smooth_l1_loss")
"""The regression losses, for which accuracy is meaningless."""


@TaskProperties(imports_script=True)
def script(
    *,
    file: str,
    recipe_folder: Path,
    data: Path | None = None,
    model: str = "model",
    train: str = "train_data",
    test: str = "test_data",
    validation_data: Annotated[str | None, registry.ADDED] = None,
    loss: str = "cross_entropy",
    metrics: Sequence[str] = ("accuracy",),
) -> Task:
    """Build a task from the model, data, loss and metrics that your script defines.

    Args:
        file: the script, or a module that can be imported.
        recipe_folder: the recipe's folder, in which the file is looked up.
        data: the data folder.
        model: the name of the module in the script, or of a class or function that builds it.
        train: the training data, or a function that returns it.
        test: the test data, or a function that returns it.
        validation_data: the validation data for early stopping and `--tune`, or a function that returns it.
        loss: (output, y) -> mean over the batch: a function of the script, or of torch.nn.functional; or "output.loss",
            which the model computes from the targets: `model(**inputs, labels=y).loss`.
        metrics: (output, y) -> number, over the whole test set: functions of the script, or "accuracy", which counts
            the labels that the loss counts, and is left out if the model predicts numbers.

    Raises:
        RecipeError: if the script has no such function.
        DataError: if a function needs the data folder, and there is none.
    """

    def find_in_script(name: str) -> Any:
        """Return the script's attribute of this name."""
        with use_stored_model(None):  # the script may load built-in tasks for itself
            return registry.attribute("task", f"{file}:{name}", recipe_folder)

    def find_in_script_or(name: str, others: Mapping[str, Any], place: str = "") -> Any:
        """Return the script's function of this name or, if it has none, the built-in one from `others`."""
        try:
            return find_in_script(name)
        except RecipeError as error:
            if name in others:
                return others[name]
            near = nearest(name, others)
            if near is None or (error.hint or "").startswith("did you mean"):
                raise
            raise RecipeError(error.problem, f"did you mean `{near}`{place}?") from None

    def load_data(found: Any) -> Any:
        """Return a data set as it is, or call a data function, passing the data folder if it has a `data` argument."""
        if isinstance(found, Dataset | DataLoader) or not callable(found):
            return found
        folder = inspect.signature(found).parameters.get("data")
        given = {} if folder is None or (data is None and folder.default is not folder.empty) else {"data": data}
        if given:
            require_folder(data)
        with use_stored_model(None), after_import(found):
            return found(**given)

    make = find_in_script(model)
    if isinstance(make, nn.Module):
        make = partial(copy.deepcopy, make)
    of_batch = own_loss if loss == _OWN_LOSS else find_in_script_or(loss, _LOSSES, " of torch.nn.functional")
    measures = {name: find_in_script_or(name, _METRICS) for name in metrics}
    of_training, of_test = (
        find_in_script(train),
        find_in_script(test),
    )  # all names are looked up before any data are read
    of_validation = None if validation_data is None else find_in_script(validation_data)
    placeholders = make_placeholders()
    if placeholders is None or any(map(_sets_globals, (of_training, of_test))):
        task = Task(
            make, of_batch, load_data(of_training), load_data(of_test), measures, validation=load_data(of_validation)
        )
    else:
        task = Task(make, of_batch, *placeholders, measures)
    function, _ = unwrap_loss(of_batch) or (None, None)
    if measures.get("accuracy") is not accuracy or function not in map(_LOSSES.get, _OF_NUMBERS):
        return task  # see `quorate.training.metrics.accuracy_probe`
    others = {name: each for name, each in measures.items() if name != "accuracy"}
    return replace(task, metrics=others, notes=[*task.notes, "accuracy is left out: the loss is a regression loss"])


def _sets_globals(function: Any) -> bool:
    """Return whether a data function's file has a `global` statement, through which data may change the model."""
    try:
        tree = ast.parse(Path(inspect.unwrap(function).__code__.co_filename).read_bytes())
    except (AttributeError, OSError):
        return False
    return any(isinstance(each, ast.Global) for each in ast.walk(tree))


def training_on_import(path: Path) -> int | None:
    """Return the line of the first top-level statement that calls `.backward()`, or None.

    Such a statement would train on import.
    """
    try:
        body = ast.parse(path.read_bytes()).body
    except (OSError, SyntaxError, ValueError):
        return None
    while body:
        statement = body.pop(0)
        if isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            continue
        if isinstance(statement, ast.If) and "__name__" in ast.unparse(statement.test):
            continue
        for node in ast.walk(statement):
            if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr == "backward":
                return statement.lineno
    return None

"""A task whose clients train by the user's own code, with its optimizer, loss, batches and schedule.

Quorate runs the rounds around that code: it gives each client a copy of the model and the client's part of the data,
and sends the change of the parameters as any other update.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, ClassVar, Literal

from torch import Tensor, nn

from quorate.core.errors import RecipeError
from quorate.tasks import Task
from quorate.tasks.own_training.data_forms import DataForm, read_data

FIT_ARGUMENTS = ("round", "client", "seed", "state", "test")
"""The keyword arguments that a training function receives if its signature names them."""
_NOTE = (
    "clients train by the task's own code, and send only the changed parameters and the loss that it returns; simulated"
    " times assume one pass over a client's samples in a round"
)
_NO_LABELS = "the batches of `train` have no targets that Quorate can find: a partition by labels sees only one class"


@dataclass(frozen=True)
class OwnCode:
    """The user's functions, and the forms in which they take their data; see `own_training`."""

    fit: Callable[..., Any]
    evaluate: Callable[..., Any] | None
    train_form: DataForm
    test_form: DataForm
    averaged: tuple[str, ...] = ()
    has_loss: bool = False


@dataclass(frozen=True, kw_only=True)
class OwnTrainingTask(Task):
    """A task that is trained by the user's code; `own_training` makes one."""

    code: OwnCode

    trains_itself: ClassVar[bool] = True

    @property
    def has_loss(self) -> bool:
        """Whether the user's training code comes with a loss function."""
        return self.code.has_loss


def own_training(
    model: Callable[[], nn.Module] | nn.Module,
    fit: Callable[..., Any],
    train: Any,
    test: Any = None,
    *,
    evaluate: Callable[[Any, Any], Any] | None = None,
    client_metric: Literal["loss", "accuracy"] = "loss",
    loss: Callable[[Tensor, Tensor], Tensor] | None = None,
    metrics: Mapping[str, Callable[[Tensor, Tensor], float]] | None = None,
    averaged: Sequence[str] = (),
) -> Task:
    """Return a task for federations whose clients train by a function of your own.

    `fit` may change the model's device or dtype and replace parameters. Trainable parameters must share one dtype; a
    frozen base model may have another, and is not sent. An exception or non-finite parameters fail the client's round.

    A `datasets.Dataset` keeps its type; other data sets reach `fit` as a `Subset`. A loader's own `generator` is
    ignored. For a custom sampler, give the data set, and build the loader in `fit`. `quorate predict` reports no
    metrics.

    Args:
        model: A class or function that builds the module, or the module itself, which is copied.
        fit: The function `fit(model, data)` that trains a copy of the model in place, for one round. `data` are the
            client's samples, in the form of `train`. It returns the mean loss, a dict with `loss`, or None. If it has
            arguments of these names, it also receives `round` and `client` (counted from 0), `test` (the test data),
            `seed` (32 bits; in a simulation, the seed of torch, NumPy and Python for the call; on a real client,
            secret and independent of their secret states), and `state`
            (a dict of tensors, numbers, strings, lists and dicts that the client keeps between rounds).
        train: The training data: a `DataLoader`, a data set with a length, or a pair (x, y) of tensors.
        test: The test data, in one of the same forms.
        evaluate: The function `evaluate(model, data)` that returns the loss, or a dict of numbers.
        client_metric: The entry of `evaluate` by which clients compare models, and stop early.
        loss: In place of `evaluate`, a function (output, y) -> mean over the batch, with which Quorate evaluates.
        metrics: Further functions (output, y) -> number, by name, in addition to `loss`.
        averaged: Names or patterns, such as "teacher.*", of buffers and frozen parameters that `fit` changes. Running
            statistics of normalisation layers, and whatever `forward` changes, are averaged without being named.

    Raises:
        RecipeError: If a function has other arguments, or the ways to evaluate contradict each other.
        DataError: If the data can't be divided among clients.

    Example:
        >>> def fit(model, data):
        ...     x, y = data
        ...     optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        ...     optimizer.zero_grad()
        ...     loss = nn.functional.cross_entropy(model(x), y)
        ...     loss.backward()
        ...     optimizer.step()
        ...     return loss
        >>> x = torch.randn(200, 4)
        >>> y = (x[:, 0] > 0).long()
        >>> train, test = (x[:150], y[:150]), (x[150:], y[150:])
        >>> task = quorate.own_training(nn.Linear(4, 2), fit, train, test, loss=nn.CrossEntropyLoss())
        >>> quorate.simulate(task, workers=2, program="federated", rounds=10).loss < 0.5
        True
    """
    _require_arguments("fit", fit, FIT_ARGUMENTS)
    if evaluate is not None:
        _require_arguments("evaluate", evaluate, ())
    if evaluate is not None and (loss is not None or metrics):
        raise RecipeError("`evaluate` takes the place of `loss` and `metrics`", "give either `evaluate` or these")
    if loss is None and (metrics or (evaluate is None and test is not None)):
        raise RecipeError("nothing says how to evaluate the model", "give `evaluate=`, or `loss=` with any `metrics=`")
    if client_metric not in ("loss", "accuracy") or (client_metric != "loss" and evaluate is None):
        raise RecipeError(
            f'`client_metric` is "loss" or "accuracy", an entry of what `evaluate` returns; got {client_metric!r}',
            "leave it out, or give `evaluate=`",
        )
    samples, train_form = read_data(train, "train")
    tests, test_form = read_data(test, "test")
    test_form = (train_form if test is None else test_form).for_evaluation()
    names = (averaged,) if isinstance(averaged, str) else tuple(averaged)
    return OwnTrainingTask(
        model,  # a task copies a module
        _refuse_outputs if loss is None else loss,
        samples,
        tests,
        {"accuracy": _refuse_outputs} if client_metric == "accuracy" else dict(metrics or {}),
        notes=(_NOTE,) if train_form.has_targets else (_NOTE, _NO_LABELS),
        code=OwnCode(fit, evaluate, train_form, test_form, names, loss is not None),
    )


def list_arguments(function: Callable[..., Any], offered: Sequence[str]) -> list[str]:
    """Return the `offered` names that are parameters of a function after its first two, and not bound by `partial`."""
    further = list(inspect.signature(function).parameters)[2:]
    bound = function.keywords if isinstance(function, partial) else {}
    return [name for name in offered if name in further and name not in bound]


def _require_arguments(name: str, function: Any, offered: Sequence[str]) -> None:
    """Raise `RecipeError` unless the user's function can be called with its arguments.

    These are (model, data) and the offered arguments that the function names.
    """
    if not callable(function):
        raise RecipeError(f"`{name}` must be a function, got a `{type(function).__name__}`", f"def {name}(model, data)")
    try:
        inspect.signature(function).bind(None, None, **dict.fromkeys(list_arguments(function, offered)))
    except TypeError as error:
        optional = f", and receives {', '.join(offered)} if it names them" if offered else ""
        raise RecipeError(
            f"`{name}` is called with the model and the data{optional}, but: {error}",
            "give further arguments a default, or set them with `functools.partial`",
        ) from error


def _refuse_outputs(output: Any, y: Any) -> Any:
    """Always raise `RecipeError`; a placeholder for a loss or metric that only the user's code can compute."""
    raise RecipeError(
        "this needs the loss as a function of the model's outputs, but only the task's own code computes it",
        "give `loss=` and `metrics=` to `own_training`, in place of `evaluate=`",
    )

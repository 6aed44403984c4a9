"""Runs the user's own functions that train and evaluate, as pure functions of flat parameters.

Each call gets a new copy of the model, a new loader and seeded global generators. So the clients of a simulation share
nothing. Real clients compute the same, but with secret random numbers, which their code may use as privacy noise.
"""

from __future__ import annotations

import copy
import os
import secrets
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from fnmatch import fnmatchcase
from numbers import Real
from typing import Any, NoReturn

import torch
from torch import Tensor, nn

from quorate.core.errors import QuorateError, RecipeError, suggestion
from quorate.core.global_generators import seed_all_temporarily
from quorate.core.layout import Layout
from quorate.core.log import print_once
from quorate.core.prng import Rand
from quorate.core.torch_internals import AnyBatchOrInstanceNorm
from quorate.core.trees import Tree
from quorate.core.warning_kinds import DataLimit, Expense, issue_warning
from quorate.tasks import RECORDED, Data, Task
from quorate.tasks.own_training import FIT_ARGUMENTS, OwnTrainingTask, list_arguments
from quorate.training.gradient import Gradient, TaskError, describe_exception
from quorate.training.metrics.measurement import LOSS
from quorate.training.optimizer import Optimizer
from quorate.training.own_state import pack_state, unpack_state
from quorate.training.secret_randomness import REPEATABLE, randomize_generators
from quorate.training.task_errors import _TaskDiverged, require_finite

_PREFIX = "model."  # of the model's names in a layout
_UNCHANGED = "the training function has left the model as it was"
_TRAIN_IT = (
    "it must train the model that it receives, with an optimizer that it builds from this model's parameters; if it"
    " only adapts buffers, name them in the task's `averaged`"
)
_TIMINGS = (
    *("epoch", "eval_runtime", "eval_samples_per_second", "eval_steps_per_second"),
    "eval_model_preparation_time",
)
_FIXED_SEED = (
    "the training function sets the same seed in each round, as `Trainer` does by default, so it draws the same batches"
    " again"
)
_PASS_SEED = "give it the argument `seed`, and pass that on, as in `TrainingArguments(seed=seed)`"


@dataclass(frozen=True)
class NoOptimizer(Optimizer):
    """A placeholder optimizer for recipes in which the task's own code trains the model; any step raises an error."""

    name: str = "the task's own"

    def __post_init__(self) -> None:
        """Check nothing: there are no settings."""

    def build(self, parameters: Any) -> NoReturn:
        """Raise an error instead of building an optimizer, because the task's own code trains the model."""
        refuse_steps()

    def update(self, layout: Layout) -> NoReturn:
        """Raise an error instead of returning an `Update`, because the task's own code trains the model."""
        refuse_steps()


def refuse_steps(subject: str = "this") -> NoReturn:
    """Raise a `RecipeError` for a feature that needs local steps computed by Quorate.

    Such a feature is unavailable because the user's code trains the model.
    """
    raise RecipeError(
        f"{subject} needs local steps that Quorate computes, but the task's own code trains the model",
        "use a `Task` with a loss, and an [optimizer] in the recipe",
    )


def list_averaged(model: nn.Module, task: Task) -> set[str]:
    """Return the layout names of the running statistics, and of the tensors that match a task's `averaged` patterns.

    Raises:
        RecipeError: If a pattern matches nothing.
    """
    assert isinstance(task, OwnTrainingTask)
    statistics = {
        id(each) for part in model.modules() if isinstance(part, AnyBatchOrInstanceNorm) for each in part.buffers(False)
    }
    tensors = _name_tensors(model)
    names = {name for name, each in tensors.items() if id(each) in statistics}
    for pattern in task.code.averaged:
        matches = {name for name in tensors if fnmatchcase(name, pattern) or name.startswith(f"{pattern}.")}
        if not matches:
            raise RecipeError(f"`averaged`: the model has no `{pattern}`", suggestion(pattern, tensors))
        names |= matches
    return {_PREFIX + name for name in names}


class OwnCodeRunner:
    """Calls the functions of a task that is trained by the user's code.

    Args:
        gradient: The object that holds the training data and the model, which is only ever copied.
        rand: The run's random stream.
    """

    def __init__(self, task: Task, gradient: Gradient, rand: Rand) -> None:
        assert isinstance(task, OwnTrainingTask)
        self._task, self._code, self._gradient, self._rand = task, task.code, gradient, rand
        self._is_secret = False
        self._own_seed: tuple[int, int] | None = None  # the first that the training function has set, and its round

    def use_secret_randomness(self, log: Callable[[str], None]) -> None:
        """Ignore all seeds from now on, unless this process's environment asks for repeatable runs.

        A repeated round gets new numbers, too: the same noise on two different updates would cancel out.
        """
        self._is_secret = os.environ.get(REPEATABLE) != "1"
        if not self._is_secret:
            log(Expense(f"{REPEATABLE}=1: whoever has the recipe can compute any noise that the task's own code adds"))

    def fit(
        self, start: Tensor, positions: Tensor, state: Tree, client: int, round: int, seed: int
    ) -> tuple[Tensor, float, Tree]:
        """Run the user's training function from parameters (d,), on the training samples at `positions` (n,).

        Returns:
            The trained parameters (d,), the loss, and the client's new state.

        Raises:
            TaskError: If the function fails, trains nothing in the first round, sets the same seed in two rounds, or
                leaves a model that can't be sent.
        """
        code, test, kept = self._code, self._task.test, unpack_state(state)
        model, names = self._copy_model(start), list_arguments(code.fit, FIT_ARGUMENTS)
        if self._is_secret:
            seed = secrets.randbits(32)
        offered: dict[str, Any] = {"round": round, "client": client, "seed": seed, "state": kept, "test": None}
        failure = f"the training function failed in round {round + 1}"
        with _guard_user_code(failure, seed, self._is_secret), torch.enable_grad():
            if "test" in names and len(test):
                offered["test"] = code.test_form.select(test, torch.arange(len(test)))
            data = code.train_form.select(self._gradient.data, positions)
            given_seed = torch.initial_seed()
            returned = code.fit(model, data, **{name: offered[name] for name in names})
            used_seed = torch.initial_seed()
        if used_seed != given_seed:
            self._own_seed = self._own_seed or (used_seed, round)
            if self._own_seed[0] == used_seed and self._own_seed[1] != round:
                if not self._task.rules.before_0_10:
                    raise TaskError(_FIXED_SEED, _PASS_SEED)._declare_public(remedy=_PASS_SEED)
                issue_warning(DataLimit(f"{_FIXED_SEED}; {_PASS_SEED}"))
        loss, parameters = self._read_loss(returned, model), self._read_parameters(model)
        if self._task.buffers.name == "frozen" and (count := self._gradient.layout.buffers):
            parameters[-count:] = start[-count:]
        trained = self._gradient.layout.parameters.numel
        if torch.equal(parameters[:trained], start[:trained]):
            # Later, a model may have converged, or a rate may have fallen to 0.
            has_other_result = not torch.equal(parameters, start) and (code.averaged or not trained)
            if round == 0 and not has_other_result and not self._task.rules.before_0_10:
                raise TaskError(f"{_UNCHANGED} in round 1", _TRAIN_IT)
            print_once(f"{_UNCHANGED} in a round, apart from any buffers")
        return parameters, loss, pack_state(kept)

    def evaluate(self, parameters: Tensor, data: Data, positions: Tensor | None = None) -> dict[str, float]:
        """Run the user's `evaluate` on parameters (d,) and return its metrics, with `loss` renamed to `test_loss`.

        Args:
            positions: indices (n,) of the samples to use; None for all.

        Raises:
            TaskError: If there is no such function, it fails, or it returns anything but numbers.
        """
        code = self._code
        if code.evaluate is None:
            raise TaskError("the task has no way to evaluate the model", "give `evaluate=` or `loss=`")
        model = self._copy_model(parameters).eval()
        seed = self._rand.fold("evaluation").seed >> 31
        with _guard_user_code("the evaluation function failed", seed, self._is_secret):
            chosen = code.test_form.select(data, torch.arange(len(data)) if positions is None else positions)
            returned = code.evaluate(model, chosen)
        if isinstance(returned, Mapping) and "eval_runtime" in returned and "loss" not in returned:  # of a `Trainer`
            returned = {name.removeprefix("eval_"): each for name, each in returned.items() if name not in _TIMINGS}
        values = dict[str, float]()
        for name, value in (returned if isinstance(returned, Mapping) else {"loss": returned}).items():
            if not isinstance(name, str) or name in RECORDED - {LOSS}:
                raise TaskError(f"the evaluation function can't name a metric {name!r}", f'"own_{name}"')
            values[LOSS if name == "loss" else name] = _read_number(value, f"`{name}` of the evaluation function")
        needed = "accuracy" if "accuracy" in self._task.metrics else LOSS
        if needed not in values:
            problem = f"the evaluation has no `{needed.removeprefix('test_')}`, only: {', '.join(values) or 'nothing'}"
            hint = 'return or log it; `client_metric` chooses between "loss" and "accuracy"'
            stops_early = self._task.early_stopping.metric is not None and not self._task.rules.before_0_10
            if needed != LOSS or not values or data is self._task.validation or stops_early:
                raise TaskError(problem, hint)
            print_once(f"{problem}; so clients compare no models. For that, {hint}")
        return values

    def _copy_model(self, parameters: Tensor) -> nn.Module:
        """Return a deep copy of the model with the given flat parameters."""
        self._gradient.adopt(parameters[:])  # a new view, since the module may hold other parameters by now
        self._gradient.objective.resume_training()
        model = self._gradient.objective.model
        held = (each for part in model.modules() for each in vars(part).values() if isinstance(each, Tensor))
        computed = {id(each): each.detach().clone() for each in held if not each.is_leaf}  # as by `weight_norm`
        try:
            return copy.deepcopy(model, computed)
        except Exception as error:
            raise TaskError(
                f"each round needs a copy of the model, but `copy.deepcopy` failed: {describe_exception(error)}",
                "create such objects in the training function, not in the model",
            ) from error

    def _read_loss(self, returned: Any, model: nn.Module) -> float:
        """Extract the loss from the training function's return value; 0, which the server does not"
        " record, if there is none."""
        if isinstance(returned, tuple):
            returned = getattr(returned, "training_loss", returned)  # of `Trainer.train`
        if isinstance(returned, Mapping):
            returned = returned.get("loss", returned.get("train_loss"))
        if returned is None or returned is model:
            return 0.0
        if isinstance(returned, nn.Module):
            raise TaskError("the training function returns another model", "train the model that it receives, in place")
        loss = _read_number(returned, "the loss of the training function")
        require_finite(loss)
        return loss

    def _read_parameters(self, model: nn.Module) -> Tensor:
        """Validate a trained model copy, and flatten its parameters (d,).

        They are looked up by name, as user code may have replaced them.
        """
        layout, original = self._gradient.layout, self._gradient.objective.model
        before, after = _name_tensors(original), _name_tensors(model)
        sent = [name.removeprefix(_PREFIX) for name, _, _ in layout.places]
        checked = {*original.state_dict(), *dict(original.named_parameters()), *sent} & before.keys()
        if added := ({*model.state_dict(), *dict(model.named_parameters())} & after.keys()) - before.keys():
            _refuse_structure(f"has added `{min(added)}`")
        for name in sorted(checked):
            if name not in after:
                _refuse_structure(f"has removed `{name}`")
            if after[name].shape != before[name].shape:
                _refuse_structure(f"has changed the shape of `{name}` to {tuple(after[name].shape)}")
        for name in sorted(checked.difference(sent)):
            now = after[name].detach().cpu()
            was = before[name].detach().to(now)
            if not torch.equal(now, was) and not torch.allclose(now, was, 0.0, 0.0, equal_nan=True):
                raise TaskError(
                    f"the training function has changed `{name}`, a buffer or frozen parameter that is not sent",
                    f'to average it among the clients, give `averaged=["{name}"]` to the task',
                )
        pieces = [after[name].detach().reshape(-1).to("cpu", layout.dtype) for name in sent]
        for name, piece in zip(sent, pieces, strict=True):
            if not piece.isfinite().all():
                raise _TaskDiverged(f"the training function has left values in `{name}` that are not finite")
        return torch.cat(pieces)


@contextmanager
def _guard_user_code(failure: str, seed: int, is_secret: bool) -> Iterator[None]:
    """Wrap a call of user code: seed the generators, restore torch's settings, and turn exceptions into `TaskError`."""
    settings: list[tuple[Callable[[Any], None], Any]] = [
        (torch.set_default_dtype, torch.get_default_dtype()),
        (torch.set_num_threads, torch.get_num_threads()),
    ]
    generators = randomize_generators() if is_secret else seed_all_temporarily(seed)
    try:
        with generators, torch.set_grad_enabled(torch.is_grad_enabled()):
            yield
    except QuorateError:
        raise
    except (Exception, SystemExit) as error:
        reported = TaskError(f"{failure}: {describe_exception(error)}")
        reported.public_problem = f"{failure}: {type(error).__name__}; the client's log has the details"
        raise reported from error
    finally:
        for restore, value in settings:
            restore(value)


def _name_tensors(model: nn.Module) -> dict[str, Tensor]:
    """Return a model's buffers and parameters by name."""
    return {**dict(model.named_buffers()), **dict(model.named_parameters())}


def _read_number(value: Any, subject: str) -> float:
    """Convert a number or a one-element tensor to a float; raise a `TaskError` for anything else."""
    if isinstance(value, Tensor) and value.numel() == 1:
        return float(value.detach())
    if not isinstance(value, Real):
        raise TaskError(f"{subject} must be one number, but is a `{type(value).__name__}`", "return the mean")
    return float(value)


def _refuse_structure(change: str) -> NoReturn:
    """Raise the error for a training function that has added, removed or reshaped a tensor of the model."""
    raise TaskError(
        f"the training function {change}, but the server and all clients need the same tensors",
        "build all layers and adapters where the model is made",
    )

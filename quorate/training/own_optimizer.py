"""Wrap a user's optimizer factory, which may set up parameter groups and a scheduler, as a pure function.

def make_optimizer(model):  # settings of the recipe's [optimizer] may follow
    groups = [{"params": model.head.parameters(), "lr": 0.1}, {"params": model.body.parameters(), "lr": 0.01}]
    optimizer = torch.optim.SGD(groups)
    return optimizer, torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=500)
"""

from __future__ import annotations

import copy
import inspect
import re
import warnings
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import torch
from torch import Tensor, nn

from quorate.core.errors import RecipeError
from quorate.core.layout import Layout
from quorate.core.registry import short
from quorate.core.trees import Tree, branch, leaf, leaves
from quorate.tasks.models.module_copies import copy_module
from quorate.training import optimizer_parts
from quorate.training.optimizer import Optimizer, Update, _Factors, state_key
from quorate.training.optimizer_trial import Behaviour, try_optimizer
from quorate.training.rate_tolerance import Memory, Tolerance

_STEPS = "steps"
"""The state key of the step count, which the schedule depends on."""
_GROUPS = "groups"
"""The state key of the values that the optimizer itself writes to `param_groups`, such as an adapted learning rate."""
_BY_NAME = 'an optimizer by its name, such as name = "adamw" in [optimizer]; or name = "synchronous_sgd" in [program]'
_NUMBERS: dict[type, torch.dtype] = {bool: torch.bool, int: torch.int64, float: torch.float64}


@dataclass(frozen=True)
class OwnOptimizer(Optimizer):
    """An optimizer that is built by a user's function.

    Args:
        name: the name of the function.
        make: (model, **settings) -> optimizer, or (optimizer, scheduler). If its first argument is called `params` or
            `parameters`, or if it can't take a model, it gets the model's parameters.
        scheduler_interval: optimizer steps per scheduler step: 1, or the number of steps in an epoch.
    """

    make: Callable[..., Any] = torch.optim.SGD
    scheduler_interval: int = 1

    def __post_init__(self) -> None:
        """Check that `scheduler_interval` is at least 1, skipping the base class's checks."""
        self._require_positive_clip_norm()
        if self.scheduler_interval < 1:
            raise RecipeError(
                f"`scheduler_interval` is a number of steps; got {self.scheduler_interval}", "scheduler_interval = 1"
            )

    @property
    def label(self) -> str:
        """The name for messages; for an object passed in Python, its own name rather than the generated one."""
        is_generated = re.search(r":optimizer_\d{12}$", self.name)
        return str(getattr(self.make, "__name__", self.name)) if is_generated else self.name

    @property
    def elementwise(self) -> bool:
        """Always False, since parameter groups may have different settings."""
        return False

    @cached_property
    def plain(self) -> None:
        """Always None, since a user's optimizer is not known to be plain SGD."""
        return None

    @property
    def lr(self) -> float:
        """The first group's learning rate.

        Before the first `update`, it is read from an optimizer for a dummy linear layer.
        """
        if self._updates:
            return self._updates[0].first_lr
        return float(self.build_for_model(nn.Linear(1, 1))[0].param_groups[0]["lr"])

    @property
    def _tolerance(self) -> Tolerance:
        """No change, since a user's function may return any optimizers; `check` finds if they undo merges."""
        return Tolerance(undoes_merges=any(each._behaviour.undoes_merges for each in self._updates))

    @property
    def _memory(self) -> Memory:
        """Unknown, for the same reason."""
        return Memory()

    def _build_for_trial(self, layout: Layout) -> torch.optim.Optimizer:
        return self.update(layout.parameters)._made[1]

    def has_momentum(self, layout: Layout) -> bool:
        """Return whether any group of the model's parameters has a `momentum` above 0."""
        return self.update(layout.parameters).has_momentum

    def check(self, layout: Layout) -> None:
        """Call the function with the model, and raise a RecipeError if its result can't be used."""
        self.update(layout.parameters).settings_at(0)

    def update(self, layout: Layout) -> OwnUpdate:
        """Return the optimizer's step for the parameters of a module."""
        if layout.module is None:
            raise RecipeError(f"`{self.label}` needs the whole model, but gets a part of its parameters", _BY_NAME)
        update = next((each for each in self._updates if each.layout is layout), None) or OwnUpdate(self, layout)
        self._updates[:] = [update]
        return update

    def _update_part(self, part: Layout, whole: Layout) -> OwnUpdate:
        """Return the step of some of a model's parameters, in the groups that the function forms of the whole model.

        Raises:
            RecipeError: if the optimizer's step of one parameter depends on others.
        """
        if whole.module is None:
            return self.update(whole)
        if part.parameters.numel < whole.parameters.numel:
            self._require_separate_steps(whole)
        return _PartUpdate(self, replace(part, module=whole.module, first_steps=whole.first_steps))

    def _require_separate_steps(self, whole: Layout) -> None:
        """Refuse an optimizer that would take other steps on parts of a model than on the whole."""
        assert whole.module is not None
        if vars(self).get("_steps_separately"):
            return
        model = getattr(whole.module, "model", whole.module)
        problem = f"each worker steps only a part of the model, but the optimizer of `{self.label}`"
        try:
            separately = optimizer_parts.steps_parameters_separately(lambda tiny: self.build_for_model(tiny)[0], model)
        except Exception as error:  # the function may depend on the real shapes
            built, _ = self.build_for_model(optimizer_parts.copy_with_placeholders(model))
            if not _is_of_torch(built):
                raise RecipeError(f"{problem} failed in a trial of that: {short(error)}", _BY_NAME) from error
            separately = True
        if not separately:
            raise RecipeError(f"{problem} needs the gradients of all parameters for the step of one", _BY_NAME)
        vars(self)["_steps_separately"] = True

    @cached_property
    def _updates(self) -> list[OwnUpdate]:
        """A cache of the last `OwnUpdate`, if any.

        Clients request it in each round, and it holds the schedule so far.
        """
        return []

    def __getstate__(self) -> dict[str, Any]:
        """Pickle without the cached update, whose scheduler may hold a lambda."""
        return {key: value for key, value in vars(self).items() if key != "_updates"}

    def build_for_model(self, model: nn.Module) -> tuple[torch.optim.Optimizer, Any]:
        """Call the user's function for a model, and return the optimizer and its scheduler (or None).

        Raises:
            RecipeError: if the function fails, or returns something else.
        """
        accepted = inspect.signature(self.make).parameters
        first = next(iter(accepted), "")
        takes_any = any(each.kind is each.VAR_KEYWORD for each in accepted.values())
        if not takes_any and (key := next((key for key in self.settings if key not in accepted), None)):
            raise RecipeError(
                f"`{key}` is set for the optimizer, but its function `{self.label}` has no such argument",
                f"leave it out, or add the argument: lambda params, {key}: torch.optim.SGD(params, {key}={key})",
            )
        try:
            made = self._call(model, takes_parameters=first in ("params", "parameters"))
        except Exception as error:
            raise RecipeError(f"optimizer `{self.label}` failed: {short(error)}") from error
        optimizer, scheduler = made if isinstance(made, tuple) and len(made) == 2 else (made, None)
        if not isinstance(optimizer, torch.optim.Optimizer):
            raise RecipeError(
                f"`{self.label}` must return an optimizer of torch, or (optimizer, scheduler); got"
                f" {type(optimizer).__name__}"
            )
        if isinstance(optimizer, torch.optim.LBFGS | torch.optim.SparseAdam):
            raise RecipeError(
                f"`{self.label}` returns `{type(optimizer).__name__}`, but a step gets one dense gradient",
                "use torch.optim.Adam",
            )
        if scheduler is not None:
            self._check_scheduler(scheduler)
        return optimizer, scheduler

    def _call(self, model: nn.Module, *, takes_parameters: bool) -> Any:
        """Call the user's function with the model, or with its parameters if it expects those.

        For example, `lambda p: SGD(p)` expects the parameters.
        """
        if takes_parameters:
            return self.make(list(model.parameters()), **self.settings)
        try:
            return self.make(model, **self.settings)
        except TypeError:
            with suppress(Exception):  # the first error is reported
                return self.make(list(model.parameters()), **self.settings)
            raise

    def _check_scheduler(self, scheduler: Any) -> None:
        """Reject a scheduler whose `step()` is missing or needs an argument."""
        if not callable(getattr(scheduler, "step", None)):
            raise RecipeError(
                f"`{self.label}` must return (optimizer, scheduler); got a {type(scheduler).__name__} as the scheduler",
                "join several schedulers by torch.optim.lr_scheduler.SequentialLR or ChainedScheduler",
            )
        try:
            inspect.signature(scheduler.step).bind()
        except TypeError as error:
            raise RecipeError(
                f"the scheduler of `{self.label}` depends on a metric, and not on the step only:"
                f" `{type(scheduler).__name__}.step` needs an argument",
                "e.g. torch.optim.lr_scheduler.CosineAnnealingLR",
            ) from error


@dataclass(frozen=True)
class OwnUpdate(Update):
    """One step of a user's optimizer, whose own parameter objects are made views of the given flat parameters."""

    optimizer: OwnOptimizer

    @cached_property
    def _made(self) -> tuple[dict[str, nn.Parameter], torch.optim.Optimizer, Any]:
        """The parameters by name, the optimizer and the scheduler, built once for a copy of the model."""
        assert self.layout.module is not None
        is_unbuilt = any(each.is_meta for each in self.layout.module.parameters())
        if is_unbuilt:
            module = optimizer_parts.copy_with_placeholders(self.layout.module)
        else:
            module = copy_module(self.layout.module)
        for name, parameter in module.named_parameters():
            if name in dict(self.layout.first_steps):  # the function may leave out frozen parameters
                parameter.requires_grad_(True)
        optimizer, scheduler = self.optimizer.build_for_model(getattr(module, "model", module))
        if is_unbuilt and optimizer_parts.has_read_placeholders(optimizer):
            raise RecipeError(
                f"`{self.optimizer.label}` reads the values of parameters, but no worker has the whole model", _BY_NAME
            )
        held = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
        named = dict(module.named_parameters())
        if not held & set(map(id, named.values())):
            raise RecipeError(
                f"the optimizer of `{self.optimizer.label}` holds the parameters of another model than the trained one",
                "build it from the function's argument: optimizer=lambda params: torch.optim.SGD(params, lr=0.1);"
                " for groups of parameters, call the argument `model`, and it receives the trained module",
            )
        for name, first in self.layout.first_steps:
            if id(named[name]) not in held:
                raise RecipeError(
                    f"`{name.removeprefix('model.')}` is to be unfrozen at step {first}, but the optimizer of"
                    f" `{self.optimizer.label}` does not hold it",
                    "create the optimizer with all parameters that are ever trained",
                )
        stepped = {name: named[name] for name, _, _ in self.layout.parameters.places if id(named[name]) in held}
        self._free_others(optimizer, stepped)
        return stepped, optimizer, scheduler

    def _free_others(self, optimizer: torch.optim.Optimizer, stepped: Mapping[str, nn.Parameter]) -> None:
        """Free the memory of the parameters that other workers step; here, there are none."""

    def _zero_unstepped(self, gradient: Tensor) -> Tensor:
        """Return a gradient (d,) with zeros for the parameters that the function has left out or frozen."""
        stepped = {name for name, parameter in self._made[0].items() if parameter.requires_grad}
        others = self.layout.entries.keys() - stepped
        if others:
            gradient = gradient.clone()
        for name in others:
            gradient[self.layout.entries[name]] = 0
        return gradient

    @cached_property
    def _schedule(self) -> list[list[dict[str, Any]]]:
        """The settings of all parameter groups after each scheduler step so far."""
        return [_copy_all_group_settings(self._made[1])]

    def settings_at(self, steps: int) -> list[dict[str, Any]]:
        """Return the settings of all parameter groups after `steps` optimizer steps.

        The scheduler is advanced if needed.
        """
        _, optimizer, scheduler = self._made
        number = steps // self.optimizer.scheduler_interval if scheduler is not None else 0
        schedule = self._schedule
        while len(schedule) <= number:
            _set_groups(optimizer, schedule[-1])
            try:
                with warnings.catch_warnings():
                    warnings.simplefilter("ignore")  # of torch, that the optimizer has not stepped
                    scheduler.step()
            except Exception as error:
                for name in ("_made", "_schedule", "_last", "_first_state"):  # another client may use the update
                    vars(self).pop(name, None)
                raise RecipeError(
                    f"the scheduler of `{self.optimizer.label}` failed in step {len(schedule)}: {short(error)}",
                    "give it all steps of the run; in a federation, rounds times the largest client's steps a round",
                ) from error
            schedule.append(_copy_all_group_settings(optimizer))
        return schedule[number]

    @property
    def has_momentum(self) -> bool:
        """Whether any group of parameters has a `momentum` above 0."""
        return any(group.get("momentum") for group in self._made[1].param_groups)

    @cached_property
    def _behaviour(self) -> Behaviour:
        """What a trial shows of an optimizer that is not PyTorch's."""
        optimizer = self._made[1]
        return Behaviour() if _is_of_torch(optimizer) else try_optimizer(optimizer)

    @property
    def first_lr(self) -> float:
        """The learning rate of the first group in the first step."""
        return float(self.settings_at(0)[0]["lr"])

    def _get_scheduled_rate(self, step: int) -> float:
        return max(float(each.get("lr") or 0.0) for each in self.settings_at(step))

    def state_at_step(self, state: Tree, step: int) -> Tree:
        """Return the state with the scheduler set to a step, counted from 0."""
        return state if _step_count(state) == step else {**state, _STEPS: torch.tensor(step)}

    def _step_all(self, parameters: Tensor, gradient: Tensor, state: Tree, factors: _Factors) -> tuple[Tensor, Tree]:
        """Step the user's optimizer on the flat parameters in place, with its learning rates scaled."""
        named, optimizer, _ = self._made
        steps, learnt = _step_count(state), branch(state, _GROUPS)
        groups = [
            each | self._find_boosted(factors, number, each) | _from_tensors(branch(learnt, str(number)))
            for number, each in enumerate(self.settings_at(steps))
        ]
        _set_groups(optimizer, groups)
        skipped = self._missing(gradient).union(self.layout.frozen or ())
        may_write = self.optimizer.clip_norm is not None or not _is_of_torch(optimizer)
        gradients = self.layout.views(gradient.clone() if may_write else gradient)
        # Of a model with buffers, each step gets a new view of the same parameters.
        if self._last.get("state") is not state or self._last["parameters"].data_ptr() != parameters.data_ptr():
            self._load(parameters, state)
        for name, parameter in named.items():
            parameter.grad = gradients[name] if parameter.requires_grad and name not in skipped else None
        self._clip(named.values())
        places = [parameter.data_ptr() for parameter in named.values()]
        try:
            optimizer.step()
        except Exception as error:
            raise RecipeError(
                f"a step of optimizer `{self.optimizer.label}` failed: {short(error)}",
                "use an optimizer that takes dense gradients and needs no closure, e.g. torch.optim.Adam",
            ) from error
        for (name, parameter), place in zip(named.items(), places, strict=True):
            if parameter.data_ptr() != place:  # by `parameter.data = ...`
                parameter.data = self.layout.views(parameters)[name].copy_(parameter.data)
            parameter.grad = None
        after = self._export_state(steps + 1, groups, learnt)
        self._last.update(parameters=parameters, state=after)
        return parameters, after

    def _find_boosted(self, factors: _Factors, number: int, group: dict[str, Any]) -> dict[str, Any]:
        """Return the settings of a parameter group that the factors change."""
        settings = factors.find_settings(self._made[1], group)
        if factors.boost != 1 and any(self._behaviour.decoupled_decay[number : number + 1]):
            settings["weight_decay"] = group["weight_decay"] / factors.boost
        return settings

    @cached_property
    def _last(self) -> dict[str, Any]:
        """The parameters and the state of the last step, which the optimizer still refers to."""
        return {}

    @cached_property
    def _first_state(self) -> dict[Tensor, dict[str, Any]]:
        """The state that the optimizer's constructor has made, as Adagrad's does."""
        return {parameter: dict(held) for parameter, held in self._made[1].state.items() if held}

    def _load(self, parameters: Tensor, state: Tree) -> None:
        """Point the optimizer's parameters at the flat tensor, and load its per-parameter state from a tree."""
        named, optimizer, _ = self._made
        views = self.layout.views(parameters)
        first = self._first_state
        optimizer.state.clear()
        for name, parameter in named.items():
            parameter.data = views[name]
            held = _from_tensors(branch(state, state_key(name)))
            if not held:
                held = _copy_first_state(first.get(parameter, {}), parameter.device)
            if held:
                optimizer.state[parameter] = held

    def _export_state(self, steps: int, before: list[dict[str, Any]], learnt: Tree) -> dict[str, Tensor | Tree]:
        """Return the optimizer's state after a step as a tree, including the group settings that it has changed.

        Args:
            before: the groups' settings before the step.
            learnt: the group settings that the optimizer has changed in earlier steps.
        """
        named, optimizer, _ = self._made
        after: dict[str, Tensor | Tree] = {_STEPS: torch.tensor(steps)}
        for name, parameter in named.items():
            if new := self._to_tensors(optimizer.state[parameter]):
                after[state_key(name)] = new
        groups = dict[str, Tree]()
        for number, (old, now) in enumerate(zip(before, _copy_all_group_settings(optimizer), strict=True)):
            known = _from_tensors(branch(learnt, str(number)))
            if changed := {key: value for key, value in now.items() if key in known or _differs(value, old.get(key))}:
                groups[str(number)] = self._to_tensors(changed)
        return after | {_GROUPS: groups} if groups else after

    def _to_tensors(self, state: Mapping[str, Any]) -> dict[str, Tensor]:
        """Convert an optimizer's state to tensors; a Python number's type is appended to its key, as in "step:int"."""
        found = dict[str, Tensor]()
        for key, value in state.items():
            if isinstance(value, Tensor):
                found[key] = value
            elif kind := next((kind for kind in _NUMBERS if isinstance(value, kind)), None):
                found[f"{key}:{kind.__name__}"] = torch.tensor(value, dtype=_NUMBERS[kind])
            elif value is not None:
                raise RecipeError(
                    f"optimizer `{self.optimizer.label}` has state `{key}` that is not a tensor or a number",
                    "use an optimizer of torch.optim",
                )
        return found


class _PartUpdate(OwnUpdate):
    """One step of a user's optimizer on a worker's part of a model; the layout's `module` is the whole model."""

    def _free_others(self, optimizer: torch.optim.Optimizer, stepped: Mapping[str, nn.Parameter]) -> None:
        """Free the values and the state of the parameters that other workers step."""
        own = set(stepped.values())
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                if parameter not in own and parameter.requires_grad:
                    parameter.data = optimizer_parts.make_placeholder(parameter)
                    optimizer.state.pop(parameter, None)


def _is_of_torch(optimizer: torch.optim.Optimizer) -> bool:
    return type(optimizer).__module__.startswith("torch.optim.")


def _copy_first_state(state: dict[str, Any], device: torch.device) -> dict[str, Any]:
    """Copy a parameter's initial state to its device, since the optimizer may have been built on the CPU."""
    copied = copy.deepcopy(state)
    for key, value in copied.items():
        if isinstance(value, Tensor) and key != "step":  # as in torch's `load_state_dict`
            copied[key] = value.to(device)
    return copied


def _from_tensors(state: Tree) -> dict[str, Any]:
    """Restore an optimizer's state from tensors, converting keys such as "step:int" back to Python numbers."""
    return {key.partition(":")[0]: value.item() if ":" in key else value for key, value in leaves(state)}


def _step_count(state: Tree) -> int:
    """Return the number of steps that an optimizer state records; 0 if the state has no counter."""
    return int(leaf(state, _STEPS)) if _STEPS in state else 0


def _differs(new: Any, old: Any) -> bool:
    """Return whether two settings differ; either may be a tensor."""
    if isinstance(new, Tensor) or isinstance(old, Tensor):
        return not (isinstance(new, Tensor) and isinstance(old, Tensor) and torch.equal(new, old))
    return new is not old and bool(new != old)


def _copy_all_group_settings(optimizer: torch.optim.Optimizer) -> list[dict[str, Any]]:
    return [_copy_group_settings(group) for group in optimizer.param_groups]


def _set_groups(optimizer: torch.optim.Optimizer, settings: list[dict[str, Any]]) -> None:
    """Replace the settings of each of an optimizer's parameter groups, keeping its parameters."""
    for group, each in zip(optimizer.param_groups, settings, strict=True):
        parameters = group["params"]
        group.clear()
        group.update(_copy_group_settings(each), params=parameters)


def _copy_group_settings(group: Mapping[str, Any]) -> dict[str, Any]:
    """Copy a parameter group's settings without `params`; tensors are cloned, as schedulers modify them in place."""
    return {key: each.clone() if isinstance(each, Tensor) else each for key, each in group.items() if key != "params"}

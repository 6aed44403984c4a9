"""Lets a module serve as a task's model: each call returns a copy, so that training never changes the original."""

from __future__ import annotations

import copy
import inspect
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from torch import Tensor, nn

from quorate.core.errors import RecipeError
from quorate.core.registry import short


def copy_module(module: nn.Module) -> nn.Module:
    """Deep-copy a module, even one that caches non-leaf tensors, as with `torch.nn.utils.weight_norm`."""
    return copy.deepcopy(module, _detach_cached(module))


def _copy_with_parameters(module: nn.Module, make: Callable[[Tensor], Tensor]) -> nn.Module:
    """Deep-copy a module, with `make(parameter)` in place of each parameter's values."""
    replaced = _detach_cached(module)
    for parameter in module.parameters():
        replaced[id(parameter)] = nn.Parameter(make(parameter), parameter.requires_grad)
    return copy.deepcopy(module, replaced)


def _detach_cached(module: nn.Module) -> dict[int, Tensor]:
    """Return the non-leaf tensors that a module caches, detached, as a memo for `copy.deepcopy`."""
    held = [each for part in module.modules() for each in vars(part).values() if isinstance(each, Tensor)]
    return {id(each): each.detach() for each in held if not each.is_leaf}


@dataclass(frozen=True)
class ModuleCopies:
    """Returns copies of a module on the CPU, with the weights that it has at the time of the call."""

    module: nn.Module

    def __call__(self) -> nn.Module:
        """Return a new copy.

        Raises:
            RecipeError: if the module can't be copied.
        """
        try:
            return copy_module(self.module).to("cpu")
        except Exception as error:
            name = type(self.module).__name__
            raise RecipeError(
                f"a run trains a copy of the model, but `{name}` can't be copied: {short(error)}",
                f"give a function that builds the model in its place: lambda: {name}(...)",
            ) from error


def detach_model(build: Callable[[], nn.Module]) -> Callable[[], nn.Module]:
    """Return a model builder for one run, isolated so that the run and the user's own modules don't change each other.

    A module is copied now. A function that refers to a module, such as `lambda: model`, will return copies.
    """
    if isinstance(build, ModuleCopies):
        return ModuleCopies(build())
    if inspect.isfunction(build):
        with suppress(ValueError):  # a variable that has no value yet
            known = inspect.getclosurevars(build)
            values = [*known.nonlocals.values(), *known.globals.values(), *(build.__defaults__ or ())]
            if any(isinstance(each, nn.Module) for each in values):
                return partial(_build_copy, build)
    return build


def _build_copy(build: Callable[[], nn.Module]) -> nn.Module:
    """Call `build`, and return a copy of the module that it returns."""
    built = build()
    return copy_module(built) if isinstance(built, nn.Module) else built

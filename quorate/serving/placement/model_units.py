"""The units of a run's trained model, and what each costs on a tier.

Units are those of `quorate.training.splitting.divided_training`: layers in their order, of any model that can be cut.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from quorate.core.errors import RecipeError
from quorate.core.prng import Rand
from quorate.core.tiers import Tier
from quorate.runs.final_model import Final
from quorate.training.gradient import apply, describe_exception
from quorate.training.splitting.activations import Activations, activation_tensors, map_activations
from quorate.training.splitting.inference_units import trained_units

_REPEATS = 5  # of which the shortest counts


class Work(NamedTuple):
    """The cost of a computation for one sample.

    Args:
        operations: number of floating-point operations.
        read: bytes of parameters that are read.
        measured: seconds that this machine took; 0 if no tier needs them.
    """

    operations: float
    read: float = 0.0
    measured: float = 0.0

    def seconds_on(self, tier: Tier) -> float:
        """Return the estimated seconds that this work takes on a tier."""
        if tier.speed is None:
            assert tier.measured_factor is not None
            return self.measured * tier.measured_factor
        return max(self.operations / tier.speed, self.read / tier.memory_rate)


@dataclass(frozen=True)
class ModelUnits:
    """A trained model as n units that are applied in their order.

    Args:
        modules: the units by name, in evaluation mode.
        shapes: (n + 1,), the input of each unit and the last one's output, for one sample, on torch's device "meta".
        operations: (n,), floating-point operations of each unit for one sample.
    """

    modules: Mapping[str, nn.Module]
    shapes: Sequence[Activations]
    operations: Sequence[float]

    @property
    def names(self) -> tuple[str, ...]:
        """The units' names."""
        return tuple(self.modules)

    def unit_costs(self, timed: bool) -> list[Work]:
        """Return the `Work` of each unit for one sample.

        Args:
            timed: time the units on this machine, too.
        """
        found = list[Work]()
        for unit, like, operations in zip(self.modules.values(), self.shapes, self.operations, strict=False):
            read = sum(each.numel() * each.element_size() for each in unit.parameters())
            found.append(Work(operations, read, time_function(partial(apply, unit), like) if timed else 0.0))
        return found


def split_into_units(final: Final) -> ModelUnits:
    """Split a run's model into units, which share its parameters.

    Raises:
        RecipeError: if the model can't be cut.
    """
    example, _ = final.task.test.take(torch.arange(min(2, len(final.task.test))), Rand(0))
    if not isinstance(example, Tensor):
        raise RecipeError("this model takes several inputs, and only models with one can be placed on tiers")
    divided = trained_units(final.task)
    outputs = divided.outputs_like(1)
    sizes = [sum(each.numel() for each in activation_tensors(output)) for output in outputs]
    found = ModelUnits(
        {name: divided.unit(final.module, name).eval() for name in divided.units},  # type: ignore[arg-type]
        [example[:1].to("meta"), *outputs],
        [2 * divided.costs[name] + size for name, size in zip(divided.units, sizes, strict=True)],
    )
    _require_equal(final.module, found, example)
    return found


@torch.no_grad()
def _require_equal(model: nn.Module, units: ModelUnits, example: Tensor) -> None:
    """Raise unless applying the units in order gives the model's own output on an example."""
    x = example
    for name, unit in units.modules.items():
        try:
            x = apply(unit, x)
        except Exception as error:
            raise RecipeError(f"unit `{name}` of the model failed: {describe_exception(error)}") from error
    if not torch.equal(x, apply(model, example)):
        raise RecipeError(
            f"`{type(model).__name__}` does more than apply its layers in order, so it can't be cut",
            "derive it from `nn.Module`, not from `nn.Sequential`",
        )


@torch.no_grad()
def time_function(function: Callable[[Any], object], like: Activations) -> float:
    """Return the shortest of several wall times of a function on this machine, in seconds.

    Args:
        like: template of the function's argument; zeros of its shapes and dtypes are passed.
    """
    times = list[float]()
    for _ in range(1 + _REPEATS):
        x = map_activations(_zeros, like)
        began = time.perf_counter()
        function(x)
        times.append(time.perf_counter() - began)
    return min(times[1:])


def _zeros(like: Tensor) -> Tensor:
    """Return zeros with the shape and dtype of `like`, on the default device."""
    return torch.zeros(like.shape, dtype=like.dtype)

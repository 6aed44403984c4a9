"""The units of a run's trained model, and what each costs on a tier.

Units are those of `quorate.training.splitting.inference_units`: layers in their order, of any model that can be cut.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from quorate.core.tiers import Tier
from quorate.runs.final_model import Final
from quorate.training.gradient import apply
from quorate.training.splitting.activations import Activations, map_activations
from quorate.training.splitting.inference_units import InferenceUnits
from quorate.training.trial_pass import Rollback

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
    """The n units that `InferenceUnits` has found, with the shapes and operations that a plan needs.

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
        seconds = self._time_units() if timed else [0.0] * len(self.modules)
        found = list[Work]()
        for unit, operations, measured in zip(self.modules.values(), self.operations, seconds, strict=True):
            read = sum(each.numel() * each.element_size() for each in unit.parameters())
            found.append(Work(operations, read, measured))
        return found

    def _time_units(self) -> list[float]:
        """Return each unit's shortest time in several passes through the whole model.

        A unit that is repeated by itself finds its weights in the processor's cache, which it doesn't in a request.
        """
        times = [list[float]() for _ in self.modules]
        for _ in range(1 + _REPEATS):
            for unit, like, its_times in zip(self.modules.values(), self.shapes, times, strict=False):
                with Rollback(unit).discard():
                    its_times.append(_time_call(partial(apply, unit), like))
        return [min(its_times[1:]) for its_times in times]


def split_into_units(final: Final) -> ModelUnits:
    """Split a run's model into units, which share its parameters.

    Raises:
        RecipeError: if the model can't be cut.
    """
    units = InferenceUnits(final.module, final.task)
    return ModelUnits(units.modules, units.list_shapes(1), units.count_operations())


def time_function(function: Callable[[Any], object], like: Activations) -> float:
    """Return the shortest of several wall times of a function on this machine, in seconds.

    Args:
        like: template of the function's argument; zeros of its shapes and dtypes are passed.
    """
    times = [_time_call(function, like) for _ in range(1 + _REPEATS)]
    return min(times[1:])


@torch.no_grad()
def _time_call(function: Callable[[Any], object], like: Activations) -> float:
    """Return the wall time of one call on zeros, in seconds."""
    x = map_activations(_zeros, like)
    began = time.perf_counter()
    function(x)
    return time.perf_counter() - began


def _zeros(like: Tensor) -> Tensor:
    """Return zeros with the shape and dtype of `like`, on the default device."""
    return torch.zeros(like.shape, dtype=like.dtype)

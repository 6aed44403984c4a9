"""Measured times of the units of a model: seconds of a forward and a backward pass, by the number of samples."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from quorate.core.device_time import mark, seconds_between
from quorate.core.errors import RecipeError
from quorate.training.gradient import apply, describe_exception
from quorate.training.splitting.activations import Activations, activation_tensors, map_activations
from quorate.training.splitting.divided_training import DividedTraining
from quorate.training.trial_pass import isolate

_REPEATS = 3  # of which the shortest counts; before them, one warms up


class PassTime(NamedTuple):
    """A linear model of a pass's duration: fixed seconds plus seconds per sample."""

    fixed: float
    per_sample: float

    def seconds(self, samples: float) -> float:
        """Return the seconds that a pass takes for the given number of samples."""
        return self.fixed + self.per_sample * samples


class UnitTimes(NamedTuple):
    """The timing models of a unit's forward and backward pass."""

    forward: PassTime
    backward: PassTime


def measure_unit_times(training: DividedTraining, batch: int) -> dict[str, UnitTimes]:
    """Time the units of a model on this machine, with the current number of threads.

    One unit at a time is in memory. Units that are built alike are timed once, so that they have equal costs.

    Args:
        batch: the largest number of samples in a pass, at least 2.

    Raises:
        RecipeError: if a unit fails.
    """
    sizes = max(2, batch // 8), max(3, batch)
    found = dict[str, UnitTimes]()
    known = dict[Hashable, UnitTimes]()
    entering = {size: [None, *training.outputs_like(size)] for size in sizes}
    for number, (name, unit) in enumerate(training.units.items()):
        like = entering[sizes[0]][number]
        shapes = tuple((each.shape, each.requires_grad) for each in unit.parameters())
        key = (
            repr(unit),
            shapes,
            None if like is None else tuple((each.shape, each.dtype) for each in activation_tensors(like)),
        )
        if key not in known:
            module = training.unit(training.build([name]), name)
            try:
                with isolate(module):
                    inputs = [_make_unit_input(training, entering[size][number], size) for size in sizes]
                    small, large = (_time_passes(module, each, training.device) for each in inputs)
            except Exception as error:
                raise RecipeError(f"unit `{name}` of the model failed: {describe_exception(error)}") from error
            known[key] = UnitTimes(*(_fit_pass_time(sizes, pair) for pair in zip(small, large, strict=True)))
        found[name] = known[key]
    return found


def _make_unit_input(training: DividedTraining, like: Activations | None, samples: int) -> Any:
    """Return an input for timing a unit: real samples for the first unit, otherwise random tensors like `like`."""
    if like is None:
        indices = torch.arange(samples) % len(training.train)
        return training.train.take(indices, training.rand, ("trial",))[0]
    return map_activations(partial(_random_like, device=training.device), like)


def _random_like(like: Tensor, device: torch.device) -> Tensor:
    """Return random values with the shape and dtype of a tensor; zeros if it is not floating-point."""
    if not like.is_floating_point():
        return torch.zeros(like.shape, dtype=like.dtype, device=device)
    return torch.randn(like.shape, dtype=like.dtype, device=device, requires_grad=True)


def _time_passes(module: nn.Module, x: Any, device: torch.device) -> tuple[float, float]:
    """Time a module's forward and backward pass several times, and return the shortest seconds of each."""
    times = []
    for _ in range(1 + _REPEATS):
        given = x.clone() if isinstance(x, Tensor) else x  # a unit may change its input in place
        output, forward = _time_call(partial(apply, module, given), device)
        backward = 0.0
        if ends := [each for each in activation_tensors(output) if each.requires_grad]:
            derivatives = [torch.ones_like(each) for each in ends]
            _, backward = _time_call(partial(torch.autograd.backward, ends, derivatives), device)
        times.append((forward, backward))
    return min(each[0] for each in times[1:]), min(each[1] for each in times[1:])


def _time_call(function: Callable[[], Any], device: torch.device) -> tuple[Any, float]:
    """Call a function, and return its result and the seconds that it took on the device."""
    began = mark(device)
    result = function()
    return result, seconds_between(began, mark(device))


def _fit_pass_time(sizes: tuple[int, int], seconds: tuple[float, float]) -> PassTime:
    """Fit a line through the times of two batch sizes, with slope and intercept clamped to at least 0."""
    per_sample = max(0.0, (seconds[1] - seconds[0]) / (sizes[1] - sizes[0]))
    return PassTime(max(0.0, seconds[0] - per_sample * sizes[0]), per_sample)

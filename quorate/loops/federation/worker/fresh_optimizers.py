"""Shortens the steps of an optimizer without a state that continues a trained model.

Adam's first steps move each weight by the whole learning rate, so the rate is warmed up. The lost optimizer also
remembered the larger gradients of earlier steps, which kept its steps short for about 1 / (1 - beta2) more. One number
of the run, its `Scale`, stands for that memory, since the state itself is twice as large as the model.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import exp, log
from statistics import fmean

import torch
from torch import Tensor
from torch.optim import Optimizer

from quorate.core.host_copies import copy_to_host, mark_copies
from quorate.loops.script.sharding import is_sharded
from quorate.training.rate_tolerance import find_memory, is_adaptive

_WARM_UP = 10  # steps
_MEASURED_EVERY = 16  # steps; a newcomer also measures each of its first ones
_TENSORS = 8  # whose mean squares are measured
_LEAST_FACTOR = 0.05
_SMALLEST, _LARGEST = 1e-60, 1e60  # mean squares that count


def _divides_by_squares(optimizer: Optimizer) -> bool:
    """Return whether it is like Adam; those of other libraries are known by their settings."""
    return is_adaptive(optimizer) or optimizer.param_groups[0].keys() >= {"betas", "eps"}


class FreshOptimizers:
    """The factors of a worker's learning rates; all of its processes compute the same ones."""

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        self._optimizers = optimizers
        self._adam = next((each for each in optimizers if isinstance(find_memory(each).squares, float)), None)
        self.begin(0, None)

    def begin(self, missed: int, scale: float | None) -> None:
        """Note that the optimizers have missed some steps of the run, which has a scale if that is known."""
        self._missed = missed
        self._inherited = scale
        self._made = 0
        self._memory_factor = 1.0
        self._read_scale: Callable[[], float | None] | None = None
        self.scale = scale
        """That which the optimizer would have, had it made all steps."""

    @property
    def warm_up(self) -> float:
        """The part of the factors that makes the next step shorter than a usual one."""
        if not self._missed or not any(map(_divides_by_squares, self._optimizers)):
            return 1.0
        step = self._made + 1
        return min(1.0, step / min(_WARM_UP, self._missed + step))

    def get_factor(self, optimizer: Optimizer) -> float:
        """Return the factor for an optimizer's next step."""
        if optimizer is self._adam:
            return self.warm_up * self._memory_factor
        return self.warm_up if _divides_by_squares(optimizer) else 1.0

    def end_step(self, gain: float) -> None:
        """Count a step, in which the mean squares have decayed as in `gain` steps."""
        self._made += 1
        if self._made == 1 and self._missed > _WARM_UP and self._adam is not None:
            _add_prior(self._adam)
        is_due = self._made % _MEASURED_EVERY == 0 or (self._missed and self._made < _MEASURED_EVERY)
        if self._adam is None or not (is_due or self._read_scale):
            return
        beta = (find_memory(self._adam).squares or 0.0) ** gain
        if self._read_scale is not None and (own := self._read_scale()) is not None:
            self._blend(own, beta)
        self._read_scale = _queue_scale(self._adam, beta) if is_due else None

    def _blend(self, own: float, beta: float) -> None:
        scale = own
        if self._inherited is not None:
            kept = beta**self._made * (1 - beta**self._missed) / (1 - beta ** (self._missed + self._made))
            scale = log(kept * exp(self._inherited) + (1 - kept) * exp(own))
        self._memory_factor = max(_LEAST_FACTOR, min(1.0, round(exp((own - scale) / 2), 2)))
        self.scale = round(scale, 2)


def _compute_mean(values: Tensor) -> Tensor:
    """Return the mean of all entries; those of a sharded tensor are summed over its processes."""
    if not is_sharded(values):
        return values.mean()
    total: Tensor = values.sum().full_tensor()  # type: ignore[attr-defined]
    return total / values.numel()


@torch.no_grad()
def _add_prior(adam: Optimizer) -> None:
    """Add the mean of each tensor's first squares to all of them.

    A weight whose gradient is large only rarely, as for a rare token, would otherwise move at the full rate until then.
    """
    for state in adam.state.values():
        if "exp_avg_sq" in state:
            state["exp_avg_sq"] += _compute_mean(state["exp_avg_sq"])


@torch.no_grad()
def _queue_scale(adam: Optimizer, beta: float) -> Callable[[], float | None]:
    """Return a function that gives the present scale; it is called a step later, so a GPU is not waited for."""
    states = [adam.state.get(each, {}) for group in adam.param_groups for each in group["params"]]
    states = [each for each in states if "exp_avg_sq" in each and "step" in each]
    if not states:
        return lambda: None
    device = states[0]["exp_avg_sq"].device
    chosen = states[:: len(states) // _TENSORS | 1]  # odd, so that it has weights and biases
    means = torch.stack(
        [(_compute_mean(each["exp_avg_sq"]).float() / (1 - beta ** each["step"])).to(device) for each in chosen]
    )
    wait = None
    if means.is_cuda:
        means = copy_to_host(means)
        wait = mark_copies(device)

    def read() -> float | None:
        if wait is not None:
            wait()
        logarithms = [log(each) for each in means.tolist() if _SMALLEST < each < _LARGEST]
        return fmean(logarithms) if logarithms else None

    return read

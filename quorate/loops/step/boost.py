"""Lengthens an optimizer's step, while the settings of its parameter groups stay the script's own.

Usually the learning rate is raised during the step alone, so schedulers and logs see their own. That does not work if
the optimizer or a hook sets the rate within the step, if a part of the step has to wait, or if each new number would
compile the step again. The finished step is then changed, which needs a copy of the parameters.
"""

from __future__ import annotations

import inspect
import operator
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple, NoReturn

import numpy as np
import torch
from torch import Tensor

from quorate.core.errors import QuorateError
from quorate.core.torch_internals import count_writes
from quorate.loops.script.clock import Clock
from quorate.loops.script.sharding import get_local
from quorate.loops.step.added_momentum import get_waiting_step
from quorate.programs.scaling.optimizers import find_least_share, shorten_betas, spread_step
from quorate.training.optimizer_trial import Behaviour
from quorate.training.rate_tolerance import has_decoupled_decay


class RateFactors(NamedTuple):
    """How a transport wants one update changed.

    Args:
        boost: A factor of the learning rates that leaves the strength of decoupled weight decay as it is.
        stretch: A further factor, which lengthens the whole step.
        rates: The learning rate of each parameter group, in place of the script's.
        gain: The steps of one machine that the update is worth.
        direct_shares: For each parameter group, the share of the optimizer's step that is taken at once; all if empty.
        least_share: The share that is taken at once in any case, while the gain is low.
        keeps_betas: Whether the optimizer's memories stay as long as they are.
    """

    boost: float = 1.0
    stretch: float = 1.0
    rates: Sequence[float] | None = None
    gain: float = 1.0
    direct_shares: Sequence[float] = ()
    least_share: float = 0.0
    keeps_betas: bool = False

    def follow_clock(self, clock: Clock) -> RateFactors:
        """Return the factors with which weights and running means decay by the clock, at the same rate."""
        steps = clock.gain
        forgetting = 1.0 if self.keeps_betas else clock.forgetting
        factors = self._replace(boost=self.boost / steps, stretch=self.stretch * steps, gain=forgetting)
        return factors._replace(least_share=find_least_share(self.gain)) if self.direct_shares else factors

    def get_direct_share(self, group: int) -> float:
        """Return that of a parameter group; one that the script has added since the trial has the first one's."""
        shares = self.direct_shares or (1.0,)
        return shares[group] if group < len(shares) else shares[0]


class _Replacement(float):
    """A number in place of the script's `own`. Arithmetic changes both, so that `lr *= 0.5` halves the script's."""

    own: float
    origin: _Replacement | None = None  # the setting that this number was computed from
    was_converted = False

    def __new__(cls, value: float, own: float) -> _Replacement:
        made = super().__new__(cls, value)
        made.own = own
        return made

    def __float__(self) -> float:
        self._get_origin().was_converted = True
        return self.real

    def __reduce__(self) -> tuple[Any, ...]:
        return float, (self.real,)

    def _get_origin(self) -> _Replacement:
        return self if self.origin is None else self.origin

    def _apply_ufunc(self, ufunc: np.ufunc, method: str, *inputs: Any, **options: Any) -> Any:
        """Follow a sum or product that begins with a scalar of NumPy; all else counts as a conversion."""
        if method == "__call__" and not options and isinstance(inputs[0], np.floating | np.integer):
            if ufunc is np.add:
                return self + inputs[0]
            if ufunc is np.multiply:
                return self * inputs[0]
        plain = [float(each) if isinstance(each, _Replacement) else each for each in inputs]
        return getattr(ufunc, method)(*plain, **options)

    def _combine(self, function: Callable[[float, float], float], other: Any) -> Any:
        if not isinstance(other, int | float | np.floating | np.integer):
            return NotImplemented
        value = float(other.real)
        made = _Replacement(function(self.real, value), function(self.own, getattr(other, "own", value)))
        made.origin = self._get_origin()
        return made

    def __add__(self, other: Any) -> Any:
        return self._combine(operator.add, other)

    def __sub__(self, other: Any) -> Any:
        return self._combine(operator.sub, other)

    def __mul__(self, other: Any) -> Any:
        return self._combine(operator.mul, other)

    def __truediv__(self, other: Any) -> Any:
        if isinstance(other, _Replacement):  # a ratio is no setting, and the script's rate may be 0
            return self.real / other.real
        return self._combine(operator.truediv, other)

    def __neg__(self) -> Any:
        return self * -1

    def __abs__(self) -> Any:
        return abs(float(self))

    def __round__(self, digits: Any = None) -> Any:
        return round(float(self), digits)

    def __rsub__(self, other: Any) -> Any:
        return -self + other

    # These count as conversions, since they may be undefined for the script's value, which can be 0.
    def __rtruediv__(self, other: Any) -> Any:
        return other / float(self)

    def __pow__(self, other: Any, modulus: None = None) -> Any:
        return float(self) ** other

    __radd__ = __add__
    __rmul__ = __mul__
    if np.lib.NumpyVersion(np.__version__) >= "2.1.0":
        __array_ufunc__ = _apply_ufunc
    else:  # an older `float64` leaves the arithmetic with a float only to a class with a priority
        __array_priority__ = 100


class _Replaced(NamedTuple):
    """A setting of a parameter group, with the script's value and the one in its place."""

    group: dict[str, Any]
    key: str
    own: Any
    value: Any


class Boost:
    """Changes the updates of one optimizer."""

    def __init__(self, optimizer: torch.optim.Optimizer, behaviour: Behaviour) -> None:
        self._optimizer = optimizer
        self._decoupled = behaviour.decoupled_decay
        self._stretches_result = behaviour.sets_own_rate
        # PyTorch's steps write no setting, and may be compiled, which needs plain numbers.
        self._is_foreign = not inspect.unwrap(type(optimizer).step).__module__.startswith("torch.")
        self._expects_writes = False
        self._has_hooks = False
        self._is_compiled = False
        self._copies: dict[int, dict[Tensor, Tensor]] = {}  # of the groups whose finished steps are changed
        self._factors = RateFactors()
        self._replaced: list[_Replaced] = []

    @contextmanager
    def apply(self, factors: RateFactors, has_hooks: bool = False, is_compiled: bool = False) -> Iterator[None]:
        """Change the update within this context.

        Args:
            has_hooks: Whether the script's hooks run within it, too.
            is_compiled: Whether the update runs within `torch.compile`.
        """
        groups = self._optimizer.param_groups
        self._factors = factors
        self._expects_writes = has_hooks or self._is_foreign
        self._stretches_result |= any(each.get("lr") is None for each in groups)
        self._stretches_result |= has_hooks and any(isinstance(each.get("lr"), Tensor) for each in groups)
        self._has_hooks = has_hooks
        self._is_compiled = is_compiled
        is_lengthened = (factors.boost, factors.stretch) != (1, 1)
        for number, group in enumerate(groups):
            keeps_rate = self._stretches_result or (is_compiled and not isinstance(group.get("lr"), Tensor))
            if (is_lengthened and keeps_rate) or factors.get_direct_share(number) < 1:
                self._copies[number] = {each: get_local(each).detach().clone() for each in _list_trainable(group)}
        own_rates = [each.get("lr") for each in groups]
        self._replace_settings()
        try:
            yield
            for number, weights in self._copies.items():
                self._stretch(number, weights)
        finally:
            self._copies = {}
            self._restore_settings()
        if self._expects_writes:  # which is best known before the rate is first raised
            self._stretches_result |= any(
                each.get("lr") is not own for each, own in zip(groups, own_rates, strict=False)
            )

    def call_with_own_settings(self, closure: Callable[[], Any]) -> Any:
        """Call the script's closure within an update."""
        self._restore_settings()
        try:
            return closure()
        finally:
            self._replace_settings()

    def _has_decoupled_decay(self, number: int) -> bool:
        group = self._optimizer.param_groups[number]
        if not group.get("weight_decay"):
            return False
        tried = self._decoupled[number : number + 1] or self._decoupled[:1]  # the script may have added the group
        return any(tried) or has_decoupled_decay(self._optimizer, group)

    def _replace_settings(self) -> None:
        boost, stretch, rates, gain, *_ = self._factors
        for number, group in enumerate(self._optimizer.param_groups):
            raises_rate = number not in self._copies
            rate = group.get("lr")
            if rate is not None and rates is not None:
                rate = 0 * rate + rates[number]  # a tensor stays one
            if rate is not None and raises_rate and boost * stretch != 1:
                rate = rate * (boost * stretch)
            if rate is not group.get("lr"):
                self._replace(group, "lr", rate)
            if boost != 1 and (raises_rate or rate is None) and self._has_decoupled_decay(number):
                self._replace(group, "weight_decay", group["weight_decay"] / boost)
            if gain > 1 and self._may_replace_betas(group):
                self._replace(group, "betas", shorten_betas(group["betas"], gain))

    def _may_replace_betas(self, group: dict[str, Any]) -> bool:
        """Return whether running means can forget large early gradients by the clock, and not several times later."""
        betas = group.get("betas")
        if self._has_hooks or self._is_compiled or not isinstance(betas, tuple | list):
            return False
        # Tensors are for a compiled step, which each new number would compile again.
        return not isinstance(group.get("lr"), Tensor) and all(isinstance(each, int | float) for each in betas)

    def _replace(self, group: dict[str, Any], key: str, value: Any) -> None:
        if self._expects_writes and isinstance(value, float):
            value = _Replacement(value, group[key])
        self._replaced.append(_Replaced(group, key, group[key], value))
        group[key] = value

    def _restore_settings(self) -> None:
        """Put the script's values back, with what has been written to them meanwhile."""
        replaced, self._replaced = self._replaced, []
        for group, key, own, value in replaced:
            if group[key] is not value:
                if getattr(value, "was_converted", False) and not isinstance(group[key], _Replacement):
                    self._refuse_write(key)
                self._stretches_result = True
                continue
            group[key] = own
            if isinstance(value, Tensor) and count_writes(value):
                self._keep_write(own, value)
        if replaced and self._expects_writes:
            for group in self._optimizer.param_groups:
                group.update({key: each.own for key, each in group.items() if isinstance(each, _Replacement)})
            for state in self._optimizer.state.values():  # which `torch.load` would refuse
                if isinstance(state, dict):
                    state.update({key: float(each) for key, each in state.items() if isinstance(each, _Replacement)})

    def _keep_write(self, own: Tensor, written: Tensor) -> None:
        if not self._stretches_result:
            self._refuse_write("lr")
        own.copy_(written)

    def _refuse_write(self, key: str) -> NoReturn:
        raise QuorateError(
            f"`{type(self._optimizer).__name__}` or its hook has changed `{key}` within a step, in place or by way of"
            " a function such as `float()`; that value is replaced there, so the script's own is no longer known",
            f'give it a float and write `group["{key}"] *= factor`, or change it between steps',
        )

    @torch.no_grad()
    def _stretch(self, number: int, before: dict[Tensor, Tensor]) -> None:
        """Lengthen the change of a group's parameters."""
        boost, stretch, *_ = self._factors
        group = self._optimizer.param_groups[number]
        has_decayed = boost != 1 and group.get("lr") is not None and self._has_decoupled_decay(number)
        share = self._factors.get_direct_share(number)
        for parameter, old in before.items():
            if share < 1:
                waiting = get_waiting_step(self._optimizer, parameter)
                spread_step(get_local(parameter), old, waiting, max(share, self._factors.least_share), boost * stretch)
            else:
                get_local(parameter).lerp_(old, 1 - boost * stretch)
            if has_decayed and parameter.grad is not None:  # the decay is to grow by `stretch` alone
                get_local(parameter).add_(old.mul_((boost - 1) * stretch * group["lr"] * group["weight_decay"]))


def _list_trainable(group: dict[str, Any]) -> list[Tensor]:
    return [each for each in group["params"] if each.requires_grad]

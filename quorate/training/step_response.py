"""Finds out how an optimizer's step depends on its gradients, and how long it remembers them.

Two twins get the same constant gradient, one of them a smaller one. The ratio of their steps shows whether the
optimizer divides by the gradient's size. Then the second twin's gradient changes its sign for one step. The dent in
that step is the newest gradient's share, and its decay in the next ones is the momentum. At last, the gradient
vanishes. A third twin has a tiny constant gradient, under which the steps of some optimizers grow by themselves.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from math import sqrt
from typing import NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from quorate.training.miniature import list_parameters
from quorate.training.optimizer_trial import Behaviour
from quorate.training.rate_tolerance import Tolerance
from quorate.training.twins import Twin, try_miniatures

_RATE = 0.01
_SETTLED = 24  # steps after which a momentum of 0.9 has nearly built up
_SMALLER = 1 / 8  # the factor of the second twin's gradients
_VANISHED, _FADING = 1e-6, 8  # the factor of the last gradients, and their number
_KEPT_LENGTH = 0.95  # of a step after those; Adam keeps at most 0.8, whatever its betas
_GROWTH = 3.0  # of the step within the second half of the settling; momentum or a warm-up give at most 2
_FAINT = 1e-3  # the factor of the third twin's gradients, which are then as small as real ones
_UNEXPLAINED = 1.2  # times the growth by momentum, from which on steps grow by themselves
_TINY = 1e-4 * _RATE  # the size of a step that has nothing to do with the rate
_LEAST_DENT = 0.01  # that rounding does not explain
_MOMENTA = [percent / 100 for percent in range(100)]
_OWN_RATE = "sets its own learning rate, and keeps it"


class StepResponse(NamedTuple):
    """What a trial has shown of an optimizer's steps.

    Args:
        obstacle: Why they can't be lengthened, in words that follow its name; "" if they can.
        newest_shares: For each parameter group, the share of a step that the newest gradient makes.
        momentum: The share of a step that the next one repeats; 1 if it is unknown.
        normalises: Whether it divides by the size of the gradients.
        has_fixed_length: Whether its steps stay equally long when the gradients vanish.
        warms_up: Whether its steps grow by themselves, at a pace that its memory sets, as those of RAdam.
    """

    obstacle: str = ""
    newest_shares: Sequence[float] = ()
    momentum: float = 1.0
    normalises: bool = False
    has_fixed_length: bool = False
    warms_up: bool = False

    @property
    def tolerance(self) -> Tolerance:
        """The settings of a stream with a clock, whose rule has its own lookahead."""
        settings = {"has_fixed_length": self.has_fixed_length, "warms_up": self.warms_up}
        return Tolerance(not self.obstacle, 0.0, **settings)


def observe_steps(optimizer: Optimizer, behaviour: Behaviour) -> StepResponse:
    """Return an optimizer's response, given the result of `try_optimizer`; the optimizer does not change."""
    if behaviour.sets_own_rate:
        return StepResponse(_OWN_RATE)
    if behaviour.undoes_merges:
        return StepResponse(behaviour.conflict)
    found, failure = try_miniatures(optimizer, _observe_precisely, needs_all=False)
    return found[0] if found else StepResponse(f"has failed in a trial of its steps ({failure})")


def _observe_precisely(make: Callable[[], Optimizer]) -> StepResponse:
    """Observe in float32, since 16 bits would hide the dents, unless the optimizer refuses that."""
    with suppress(Exception):
        return _observe(partial(_make_wide, make))
    return _observe(make)


def _make_wide(make: Callable[[], Optimizer]) -> Optimizer:
    optimizer = make()
    for each in list_parameters(optimizer):
        if each.is_floating_point() and each.element_size() < 4:
            each.data = each.data.float()
    return optimizer


def _take_step(twin: Twin, factor: float) -> list[Tensor]:
    """Return the change of each parameter group in one step."""
    before = twin.read()
    twin.step(factor=factor)
    return list(map(torch.sub, twin.read(), before))


def _run(twin: Twin, factor: float, steps: int) -> list[Tensor]:
    """Return the changes in the last of some steps."""
    for _ in range(steps - 1):
        twin.step(factor=factor)
    return _take_step(twin, factor)


def _project(step: Tensor, onto: Tensor) -> float:
    return float(step @ onto / (onto @ onto))


def _observe(make: Callable[[], Optimizer]) -> StepResponse:
    plain = Twin(make, _RATE)
    early = torch.cat(_run(plain, 1.0, _SETTLED // 2))
    settled = _run(plain, 1.0, _SETTLED // 2)
    length = torch.cat(settled).norm()
    is_tiny = not length > _TINY * sqrt(len(early))
    if is_tiny or length > _GROWTH * early.norm():  # it searches for a rate, from a tiny one
        return StepResponse(_OWN_RATE)

    probed = Twin(make, _RATE)
    smaller = _run(probed, _SMALLER, _SETTLED)
    later = [(_take_step(probed, sign * _SMALLER), _take_step(plain, 1.0)) for sign in (-1, 1, 1)]
    shares = [0.0] * len(settled)
    momenta = []
    for group, usual in enumerate(settled):
        if usual.any():
            scale = _project(smaller[group], usual)
            dents = [1 - _project(own[group], other[group]) / scale for own, other in later]
            shares[group] = round(min(1.0, max(0.0, dents[0] / 2)), 2)
            momenta.append(_find_momentum(dents))

    normalises = _project(torch.cat(smaller), torch.cat(settled)) > sqrt(_SMALLER)
    last = torch.cat(_run(plain, _VANISHED, _FADING))
    has_fixed_length = normalises and bool(last.norm() > _KEPT_LENGTH * length)
    momentum = max(momenta)
    warms_up = _warms_up(make, momentum)
    return StepResponse("", tuple(shares), momentum, normalises, has_fixed_length, warms_up)


def _warms_up(make: Callable[[], Optimizer], momentum: float) -> bool:
    """Return whether steps grow more under a constant gradient than their momentum explains."""
    twin = Twin(make, _RATE)
    early = torch.cat(_run(twin, _FAINT, _SETTLED // 2))
    late = torch.cat(_run(twin, _FAINT, _SETTLED // 2))
    explained = 1 + momentum ** (_SETTLED // 2)
    return bool(late.norm() > _UNEXPLAINED * explained * early.norm())


def _find_momentum(dents: Sequence[float]) -> float:
    """Return the decay of the dents that one gradient leaves in successive steps."""
    if dents[1] > _LEAST_DENT:
        # A dent is relative to a mean that still builds up, so it seems to fade sooner.
        steps = _SETTLED + 2
        decays = {each: each * (1 - each**steps) / (1 - each ** (steps + 1)) for each in _MOMENTA}
        return min(decays, key=lambda each: abs(decays[each] - dents[2] / dents[1]))
    return 0.0 if dents[0] > _LEAST_DENT else 1.0  # a sign hides what it is the sign of

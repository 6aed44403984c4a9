"""Finds out how an optimizer behaves, by a few steps of miniature copies that differ in one thing.

Local steps assume that an optimizer continues from whatever weights it finds. One with master weights, a schedule-free
one and MADGRAD compute the weights from their state instead, and so undo each merge. Watching the real steps can't
show that, since the gradients of a worker's own data also pull against a merge.
"""

from __future__ import annotations

import contextlib
import io
import warnings
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import pairwise
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from quorate.core import global_generators
from quorate.training._miniature import list_parameters, make_miniature

_WIDTH = 16
_WHOLE = 1 << 22  # entries up to which an optimizer whose miniature fails is tried at its full size
_STEPS_BEFORE, _STEPS_AFTER = 2, 5  # of a merge
_SMALL_RATE = 1e-4  # with which a step is far shorter than the merge
_LARGE_RATE = 0.05  # with which a step shows in bfloat16
_GRADIENT = 8.0  # far above the weights, so that weight decay changes no gradient's sign
_LOST = 0.1  # of a merge; Lookahead keeps a fixed share, as it does of its own steps, which does no harm
_FADING = 0.997  # the share that is kept in each step, below which a merge is lost in the end


class Behaviour(NamedTuple):
    """What a trial has shown of an optimizer.

    Args:
        undoes_merges: Whether its steps take the weights back to where they would be without a merge.
        sets_own_rate: Whether it ignores or overwrites the `lr` of its parameter groups.
        decoupled_decay: For each parameter group, whether `weight_decay` times the rate shrinks the weights, and is no
            part of the gradient.
        failure: The error of the trial, if nothing is known.
    """

    undoes_merges: bool = False
    sets_own_rate: bool = False
    decoupled_decay: tuple[bool, ...] = ()
    failure: str = ""


def try_optimizer(optimizer: Optimizer) -> Behaviour:
    """Return an optimizer's behaviour; neither it nor the global random generators change."""
    widths: list[int | None] = [_WIDTH]
    if sum(each.numel() for each in list_parameters(optimizer)) <= _WHOLE:
        widths.append(None)
    # A constructor may have put master weights into the state. But after many steps, a state hides a slow pull.
    with_state = [False, True] if optimizer.state else [False]
    failure = ""
    for width in widths:
        found = []
        for keeps_state in with_state:
            try:
                with _isolate():
                    found.append(_observe(partial(make_miniature, optimizer, width, keeps_state)))
            except Exception as error:  # of any optimizer's code
                failure = f"{type(error).__name__}: {error}"[:200]
        if found:
            return next((each for each in found if each.undoes_merges), found[0])
    return Behaviour(failure=failure)


@contextlib.contextmanager
def _isolate() -> Iterator[None]:
    """Keep steps from printing, from being compiled for each new shape, and from using up random numbers."""
    before = global_generators.states()
    try:
        with (
            warnings.catch_warnings(action="ignore"),
            contextlib.redirect_stdout(io.StringIO()),
            torch.compiler.set_stance("force_eager"),
            torch.inference_mode(False),
            torch.no_grad(),
        ):
            yield
    finally:
        global_generators.restore(before)


class _Twin:
    """A miniature with random weights; all twins draw the same weights and gradients."""

    def __init__(self, make: Callable[[], Optimizer], rate: float) -> None:
        self._optimizer = make()
        self._generator = torch.Generator("cpu").manual_seed(0)
        self._steps = 0
        self.groups = self._optimizer.param_groups
        for group in self.groups:
            # A resumed optimizer may count its steps here.
            group.update({key: each for key, each in self._optimizer.defaults.items() if _is_zero(each)})
        self.set("lr", rate)
        self.set("weight_decay", 0.0)
        if hasattr(self._optimizer, "train"):  # a schedule-free one steps only in this mode
            self._optimizer.train()
        self.parameters = [each for each in list_parameters(self._optimizer) if _can_train(each)]
        for each in self.parameters:
            each.copy_(self.draw(each))
        self._gradients = [_GRADIENT * self.draw(each) for each in self.parameters]

    def draw(self, like: Tensor) -> Tensor:
        """Return random values between 0.5 and 1.5, with random signs."""
        values = 2 * torch.rand(like.shape, generator=self._generator, device="cpu") - 1
        return (values + values.sign() / 2).to(like)

    def set(self, key: str, value: float) -> None:
        """Change a setting of the groups that have it."""
        for group in (*self.groups, self._optimizer.defaults):
            if group.get(key) is not None:
                group[key] = 0 * group[key] + value  # a tensor stays one

    def step(self, decay: float = 0.0) -> None:
        """Make a step; `decay` times the weights is added to the gradients, whose signs alternate."""
        for parameter, gradient in zip(self.parameters, self._gradients, strict=True):
            parameter.grad = torch.add(decay * parameter, gradient, alpha=(-1) ** self._steps)
            if isinstance(self._optimizer, torch.optim.SparseAdam):
                parameter.grad = parameter.grad.to_sparse(1)
        self._steps += 1
        with global_generators.preserve_rng_state(self.parameters[0].device):  # so all twins round alike
            self._optimizer.step()

    def read(self) -> list[Tensor]:
        """Return the flat weights of each group, in host memory."""
        return [_flatten([each for each in group["params"] if _can_train(each)]) for group in self.groups]

    def read_by_kind(self) -> list[Tensor]:
        """Return the flat weights of each kind that an optimizer may treat in its own way, in host memory."""
        kinds: dict[Any, list[Tensor]] = {}
        for number, group in enumerate(self.groups):
            for each in filter(_can_train, group["params"]):
                kinds.setdefault((number, each.dtype, each.dim() > 1), []).append(each)
        return [_flatten(each) for each in kinds.values()]


def _is_zero(value: Any) -> bool:
    return type(value) in (int, float) and value == 0


def _can_train(parameter: Tensor) -> bool:
    return parameter.is_floating_point() or parameter.is_complex()


def _flatten(tensors: Sequence[Tensor]) -> Tensor:
    parts = [each.real.flatten().to(tensors[0].device) for each in tensors]
    return torch.cat(parts).cpu().double() if parts else torch.zeros(0, device="cpu")


def _observe(make: Callable[[], Optimizer]) -> Behaviour:
    # An optimizer that clamps or normalises its weights undoes a random shift, but keeps their rows in another order.
    if _is_undone(make, _shift_at_random) and _is_undone(make, _rotate_rows) is not False:
        return Behaviour(undoes_merges=True)
    return Behaviour(sets_own_rate=_sets_own_rate(make), decoupled_decay=_find_decoupled_decay(make))


def _shift_at_random(twin: _Twin, weights: Tensor) -> Tensor:
    return weights + twin.draw(weights) / 2


def _rotate_rows(_: _Twin, weights: Tensor) -> Tensor:
    return torch.where(weights == 0, weights, weights.roll(1, 0)) if weights.dim() else weights  # zeros may be pruned


def _is_undone(make: Callable[[], Optimizer], merge: Callable[[_Twin, Tensor], Tensor]) -> bool | None:
    """Return whether the steps after a merge undo it; None if it has changed no weight."""
    plain = _Twin(make, _SMALL_RATE)
    merged = _Twin(make, _SMALL_RATE)
    differences = []
    for step in range(1, _STEPS_BEFORE + _STEPS_AFTER + 1):
        plain.step()
        merged.step()
        if step == _STEPS_BEFORE:
            for each in merged.parameters:
                each.copy_(merge(merged, each))
        if step >= _STEPS_BEFORE:
            differences.append(list(map(torch.sub, merged.read_by_kind(), plain.read_by_kind())))
    courses = [each for each in zip(*differences, strict=True) if each[0].any()]
    return any(map(_fades, courses)) if courses else None


def _fades(differences: Sequence[Tensor]) -> bool:
    """Return whether the difference that a merge has made is gone, or shrinks in every step."""
    merge = differences[0]
    kept = [float(each @ merge / (merge @ merge)) for each in differences]
    return kept[-1] < _LOST or all(after < _FADING * before for before, after in pairwise(kept))


def _sets_own_rate(make: Callable[[], Optimizer]) -> bool:
    """Return whether a change of `lr` after the first step is overwritten, or has no effect."""
    changes = []
    for rate in (_LARGE_RATE, 2 * _LARGE_RATE):
        twin = _Twin(make, _LARGE_RATE)
        before = torch.cat(twin.read())
        twin.step()
        twin.set("lr", rate)
        if any(each.get("lr") is None for each in twin.groups):
            return True
        rates = [float(each["lr"]) for each in twin.groups]
        twin.step()
        twin.step()  # ASGD computes a step's rate in the one before
        if rates != [float(each["lr"]) for each in twin.groups]:
            return True
        changes.append(torch.cat(twin.read()) - before)
    return bool(changes[0].any()) and torch.equal(*changes)


def _find_decoupled_decay(make: Callable[[], Optimizer]) -> tuple[bool, ...]:
    """Compare a step with `weight_decay`, one with that decay in its gradient, and one without."""
    plain = _Twin(make, _LARGE_RATE)
    by_gradient = _Twin(make, _LARGE_RATE)
    by_setting = _Twin(make, _LARGE_RATE)
    for twin in (plain, by_gradient, by_setting):
        twin.step()  # some only measure the gradient in their first step
    by_setting.set("weight_decay", 1.0)
    initial = plain.read()
    plain.step()
    by_gradient.step(decay=1.0)
    by_setting.step()
    found = []
    for weights, without, coupled, own in zip(
        initial, plain.read(), by_gradient.read(), by_setting.read(), strict=True
    ):
        effect = without - own
        is_coupled = (own - coupled).norm() <= effect.norm() / 2
        shrinks = effect @ weights > effect.norm() * weights.norm() / 2
        follows_rate = effect.norm() < weights.norm() / 2  # without the rate, a decay of 1 would leave nothing
        found.append(bool(shrinks and follows_rate and not is_coupled))
    return tuple(found)

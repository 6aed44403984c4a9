"""Finds out how an optimizer behaves, by a few steps of miniature copies that differ in one thing.

Local steps assume that an optimizer continues from whatever weights it finds. One with master weights, a schedule-free
one and MADGRAD compute the weights from their state instead, and so undo each merge. Watching the real steps can't
show that, since the gradients of a worker's own data also pull against a merge.

They also assume that a weight without a gradient stays where it is, since only other workers may have data for it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from functools import partial
from itertools import pairwise
from typing import NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from quorate.training.miniature import list_parameters
from quorate.training.twins import GRADIENT, Twin, flatten_tensors, try_miniatures

_QUANTISED = 4096  # entries from which on bitsandbytes and torchao keep a tensor's state in 8 bits
_STEPS_BEFORE, _STEPS_AFTER = 2, 5  # of a merge
_SMALL_RATE = 1e-4  # with which a step is far shorter than the merge
_LARGE_RATE = 0.05  # with which a step shows in bfloat16
_PROBE = 0.25  # a change of the state that shows in bfloat16, and turns no weight's sign
_LOST = 0.1  # of a merge; Lookahead keeps a fixed share, as it does of its own steps, which does no harm
_FADING = 0.997  # the share that is kept in each step, below which a merge is lost in the end


class Compensation(NamedTuple):
    """The entry of a parameter's state that Kahan summation adds to the next step, and the sign with which it does."""

    key: str
    sign: float


class Behaviour(NamedTuple):
    """What a trial has shown of an optimizer.

    Args:
        conflict: What it does that undoes a merge, in words that follow its name; "" if merges last.
        sets_own_rate: Whether it ignores or overwrites the `lr` of its parameter groups.
        decoupled_decay: For each parameter group, whether `weight_decay` times the rate shrinks the weights, and is no
            part of the gradient.
        rounds_randomly: Whether it rounds weights of 16 bits stochastically.
        failure: The error of the trial, if nothing is known.
    """

    conflict: str = ""
    sets_own_rate: bool = False
    decoupled_decay: tuple[bool, ...] = ()
    compensation: Compensation | None = None
    rounds_randomly: bool = False
    failure: str = ""

    @property
    def undoes_merges(self) -> bool:
        """Whether it rules out local steps."""
        return bool(self.conflict)


def try_optimizer(optimizer: Optimizer) -> Behaviour:
    """Return an optimizer's behaviour; neither it nor the global random generators change."""
    found, failure = try_miniatures(optimizer, _observe)
    return next((each for each in found if each.undoes_merges), found[0]) if found else Behaviour(failure=failure)


def _observe(make: Callable[..., Optimizer]) -> Behaviour:
    # An optimizer that clamps or normalises its weights undoes a random shift, but keeps their rows in another order.
    if _is_undone(make, _shift_at_random) and _is_undone(make, _rotate_rows) is not False:
        return Behaviour("computes the weights from a copy of its own")
    # Tensors of different widths may not fit together. An optimizer that needs them to has no blocks of codes.
    with contextlib.suppress(RuntimeError):
        if _moves_idle_weights(partial(make, entries=_QUANTISED)):
            return Behaviour("keeps moving weights whose gradient is 0")
    behaviour = Behaviour(sets_own_rate=_sets_own_rate(make), decoupled_decay=_find_decoupled_decay(make))
    if any(each.element_size() < 4 for each in list_parameters(make())):
        return behaviour._replace(compensation=_find_compensation(make), rounds_randomly=_rounds_randomly(make))
    return behaviour


def _moves_idle_weights(make: Callable[[], Optimizer]) -> bool:
    """Return whether rows without a gradient drift about as fast as the others move, as by a quantised 0's sign."""
    twin = Twin(make, _LARGE_RATE)
    weights, gradient = max(zip(twin.parameters, twin.gradients, strict=True), key=lambda each: each[0].numel())
    if weights.dim() == 0 or len(weights) < 2:
        return False
    gradient[::2] = 0
    course = [weights.real.to("cpu", torch.float64, copy=True)]
    for _ in range(3):
        twin.step()
        course.append(weights.real.to("cpu", torch.float64, copy=True))
    initial, first, second = (after - before for before, after in pairwise(course))
    if initial[::2].any():  # by an earlier momentum, or on purpose; no state has been rounded yet
        return False
    drift = (first[::2] * second[::2]).mean()  # noise cancels in this product
    return bool(drift > torch.stack([first[1::2], second[1::2]]).square().mean() / 4)


def _find_compensation(make: Callable[[], Optimizer]) -> Compensation | None:
    """Return the entry of the state whose change moves the weights by exactly as much, once."""

    def run(key: str) -> tuple[Twin, Tensor]:
        twin = Twin(make, _SMALL_RATE)
        twin.step()
        for _, each in twin.list_states(key):
            each.add_(_PROBE)
        twin.step()
        twin.step()  # a momentum would go on
        return twin, torch.cat(twin.read())

    plain, expected = run("")
    for key in dict(plain.list_states()):
        moved = (run(key)[1] - expected) / _PROBE
        count = sum(each.numel() for _, each in plain.list_states(key))
        for sign in (1.0, -1.0):
            if ((moved - sign).abs() < 0.1).sum() == count:
                return Compensation(key, sign)
    return None


def _rounds_randomly(make: Callable[[], Optimizer]) -> bool:
    """Return whether a step far below the gap between two values of 16 bits changes a few of the weights."""
    twin = Twin(make, _SMALL_RATE)
    for each in twin.gradients:
        each.div_(GRADIENT)
    narrow = [each for each in twin.parameters if each.element_size() < 4]
    twin.set("lr", min((torch.finfo(each.dtype).eps for each in narrow), default=0.0) / 12)
    before = flatten_tensors(narrow)
    twin.step()
    has_changed = (flatten_tensors(narrow) != before)[before.abs() > 1]  # these have equal gaps
    return 0 < float(has_changed.double().mean()) < 0.25


def _shift_at_random(twin: Twin, weights: Tensor) -> Tensor:
    return weights + twin.draw(weights) / 2


def _rotate_rows(_: Twin, weights: Tensor) -> Tensor:
    return torch.where(weights == 0, weights, weights.roll(1, 0)) if weights.dim() else weights  # zeros may be pruned


def _is_undone(make: Callable[[], Optimizer], merge: Callable[[Twin, Tensor], Tensor]) -> bool | None:
    """Return whether the steps after a merge undo it; None if it has changed no weight."""
    plain = Twin(make, _SMALL_RATE)
    merged = Twin(make, _SMALL_RATE)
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
        twin = Twin(make, _LARGE_RATE)
        before = torch.cat(twin.read())
        twin.step()
        twin.set("lr", rate)
        if any(each.get("lr") is None for each in twin.groups):
            return True
        rates = [float(each["lr"]) for each in twin.groups]
        course = []  # after each step, since those with opposite gradients cancel at any rate
        for _ in range(2):  # ASGD computes a step's rate in the one before
            twin.step()
            course.append(torch.cat(twin.read()) - before)
        if rates != [float(each["lr"]) for each in twin.groups]:
            return True
        changes.append(torch.cat(course))
    return bool(changes[0].any()) and torch.equal(*changes)


def _find_decoupled_decay(make: Callable[[], Optimizer]) -> tuple[bool, ...]:
    """Compare a step with `weight_decay`, one with that decay in its gradient, and one without."""
    plain = Twin(make, _LARGE_RATE)
    by_gradient = Twin(make, _LARGE_RATE)
    by_setting = Twin(make, _LARGE_RATE)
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

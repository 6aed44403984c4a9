"""Refuses a loss whose meaning would change if each person is computed alone, from the modules' first attributes.

The comparison of parts keeps a run from training another model than the script describes: for one row, a Cox or a
contrastive loss has no gradient at all. The sentinel does the same for a state, which each person finds as it was at
first. The bound on a person's share of the sum rests on neither, unless a state lies in a library or in a file.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch import Tensor

from quorate.core import torch_internals as internals
from quorate.core.errors import QuorateError
from quorate.core.global_generators import seed_all_temporarily
from quorate.loops.privacy.gradients.class_weights import ClassWeights
from quorate.loops.privacy.gradients.clipping import compute_gradient
from quorate.loops.privacy.gradients.trace import Trace
from quorate.loops.privacy.gradients.trees import Path
from quorate.loops.script.values import copy_value

Leaves = Mapping[Path, Any]
CHANGING = "if no such change depends on the training rows, pass `changing_loss=True` to `DifferentialPrivacy`"
_SEVERAL_ROWS = (
    "the loss of several rows is no mean of their own losses, so that a row's gradient depends on the other rows, and"
    " clipping can't limit what one row reveals. That happens with a Cox or a contrastive loss, with statistics or"
    " mixtures of the batch, with a function of a mean or means of different weights, and with padding that is not"
    " masked",
    "take one mean of a term for each row, and mask any padding; for survival times, use `quorate.survival_loss`",
)
_PLAIN_SUM = (
    "the loss is a plain sum over the rows, but with `privacy`, a step has the mean of their gradients",
    "take the mean, and choose the learning rate for that",
)
_OF_DROPOUT = ("dropout_p", "dropout")


class _NoChance(internals.EagerDispatchMode):
    """Gives all rows the same constant in place of random numbers, so that batches of different sizes compare."""

    def __torch_dispatch__(self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        if torch.Tag.nondeterministic_seeded not in func.tags:
            return func(*args, **(kwargs or {}))
        names = [each.name for each in internals.get_schema(func).arguments]
        options = dict(zip(names, args, strict=False)) | (kwargs or {})
        rates = [each for each in names if each in _OF_DROPOUT or (each == "p" and "train" in names)]
        if rates:
            return func(**options | dict.fromkeys(rates, 0.0))
        result = func(*args, **(kwargs or {}))
        if func.overloadpacket is torch.ops.aten.randperm:
            return result.copy_(result.sort(descending=True).values)
        if isinstance(result, Tensor):
            result.fill_(0.5 if result.is_floating_point() else options.get("low", 0))
        return result


class _Result(NamedTuple):
    """A loss (1,) and its gradient (d,)."""

    loss: Tensor
    gradient: Tensor


def _evaluate(trace: Trace, trained: Sequence[Tensor], load: Callable[[], Leaves]) -> _Result:
    with trace.restore_attributes(), _NoChance(), torch.enable_grad():  # type: ignore[no-untyped-call]
        loss = trace.run(load(), is_precise=True)
        found = compute_gradient(loss, trained)
    parts = [found[number] if number in found else torch.zeros_like(each) for number, each in enumerate(trained)]
    return _Result(loss.detach().double().cpu()[None], torch.cat([each.flatten().float().cpu() for each in parts]))


def compare_with_parts(trace: Trace, trained: Sequence[Tensor], loads: Sequence[Callable[[], Leaves]]) -> str:
    """Return whether some people's loss is the "mean" or the "sum" of two parts' losses; "" if that can't be told.

    A mean may have any weights, such as the numbers of tokens.

    Args:
        loads: Return the batch of the first part, of the second part, and of both together.

    Raises:
        QuorateError: If it is neither.
    """
    results = [_evaluate(trace, trained, each) for each in loads]
    if not all(each.loss.isfinite().all() and each.gradient.isfinite().all() for each in results):
        return ""
    loss_size = sum(float(each.loss.abs()) for each in results) or 1.0
    gradient_size = sum(float(each.gradient.norm()) for each in results) or 1.0

    def to_vector(result: _Result) -> Tensor:
        return torch.cat([result.loss.float() / loss_size, result.gradient / gradient_size])

    first, second, both = map(to_vector, results)
    precision = max(torch.finfo(each.dtype).eps for each in (*trained, first))
    tolerance = precision**0.5
    apart = first - second
    share = float(((both - second) @ apart / (apart @ apart)).nan_to_num(0.0).clamp(0, 1))
    if (both - second - share * apart).norm() <= tolerance:
        return "mean"
    if (both - first - second).norm() <= tolerance:
        return "sum"
    if (to_vector(_evaluate(trace, trained, loads[2])) - both).norm() > tolerance:
        return ""  # it draws from the generators of Python or NumPy
    raise QuorateError(*_SEVERAL_ROWS)


def require_mean(kind: str, factor: float) -> None:
    """Refuse a sum that the script has not divided by a constant, given the result of `compare_with_parts`."""
    if kind == "sum" and factor >= 1:
        raise QuorateError(*_PLAIN_SUM)


@contextmanager
def _swap_weights(trained: Sequence[Tensor], weights: Sequence[Tensor]) -> Iterator[None]:
    present = [each.data for each in trained]
    try:
        for each, weight in zip(trained, weights, strict=True):
            each.data = weight
        yield
    finally:
        for each, weight in zip(trained, present, strict=True):
            each.data = weight


class Sentinel:
    """One person, whose gradient for fixed weights and random numbers shows whether any state affects the loss.

    Args:
        batch: That of this person.
    """

    def __init__(self, trace: Trace, trained: Sequence[Tensor], batch: Leaves, rows: int) -> None:
        self._trace = trace
        self._trained = trained
        self._rows = rows
        self._weights = [each.detach().clone() for each in trained]
        self.largest = 1.0
        """The largest class weight of the loss."""
        with trace.restore_attributes():
            self._first = self._measure(batch)

    def _measure(self, batch: Leaves) -> dict[int, Tensor]:
        """Return the norm of each parameter's gradient, and the loss at -1."""
        with _swap_weights(self._trained, self._weights), seed_all_temporarily(0):
            with torch.enable_grad(), ClassWeights(self._rows) as mode:
                loss = self._trace.run({path: copy_value(each) for path, each in batch.items()})
            found = compute_gradient(loss, self._trained)
        if mode.largest is not None:
            self.largest = float(mode.largest)
        return {-1: loss.detach()} | {number: torch.linalg.vector_norm(each) for number, each in found.items()}

    def require_same(self, batch: Leaves) -> None:
        """Refuse a loss that differs from the first one, given this person's batch as it is collated now."""
        with self._trace.keep_attributes():
            present = self._measure(batch)
        numbers = sorted(present.keys() & self._first.keys())  # the script may freeze parameters
        first, now = (torch.stack([each[n].float().cpu() for n in numbers]) for each in (self._first, present))
        rounding = max(torch.finfo(each.dtype).eps for each in (*self._trained, first)) ** 0.5
        tolerance = 0.1 * rounding * float(first[1:].nan_to_num(0.0, 0.0, 0.0).norm())
        if torch.allclose(now, first, rtol=rounding, atol=tolerance, equal_nan=True):
            return
        changes = [name for each in self._trace.attributes.values() for name in each.list_changes()]
        known = f" These attributes have changed: {', '.join(changes[:5])}." if changes else ""
        raise QuorateError(
            "the same row and weights give another loss than at first, so the model, the loss or the collate function"
            f" has a state, or a random generator of its own.{known} A state could carry one row into the gradients of"
            " the other rows",
            f"leave out running statistics and queues, and call `model.train()` in each epoch; {CHANGING}",
        )

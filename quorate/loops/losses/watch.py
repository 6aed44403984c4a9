"""Watches a script's backward passes, and keeps the denominators of their losses until each optimizer's step."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from contextvars import ContextVar
from functools import partial
from math import inf
from numbers import Integral

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from quorate.core.errors import QuorateError
from quorate.core.torch_internals import DisableTorchFunctionSubclass, count_writes
from quorate.loops.log import is_number
from quorate.loops.losses import steps
from quorate.loops.losses.means import Mean, find_means
from quorate.loops.losses.rows import BatchRows
from quorate.loops.losses.steps import Part, Pass, StepLoss
from quorate.loops.script.backward import find_caller, watch_backward

_OPEN: ContextVar[tuple[LossWatch, ...]] = ContextVar("loss watches", default=())
_CALL = "call `quorate.set_denominator(denominator, samples=len(batch))` before `backward()`"
_HIDDEN = (
    "Quorate can't see by what the loss divides, as in a compiled or custom function, or without `backward()` on one"
    " number, so it can't weight the workers' batches",
    f"{_CALL}; for a mean over rows, the denominator is `len(batch)`",
)
_WEIGHTED_SUM = (
    "the loss is a sum of weighted terms that is not divided at the end, so Quorate can't see whether they were divided"
    " before",
    f"{_CALL}, where the denominator is that by which they were divided, such as the sum of the weights, or else 1",
)
_DIFFERENT = (
    "the loss adds means with different denominators, such as {first:.4g} and {second:.4g}, but a batch has only one"
    " weight, so the gradient would not be that of the workers' joined batch",
    "divide each part's sum by the batch's rows times a constant that all workers agree on; or, to let one part decide"
    f" the weight, {_CALL}",
)
_UNKNOWN_ROWS = (
    "Quorate can't tell how many samples a batch has, so it can't weight the parties' batches",
    f"{_CALL}, where the denominator is that of the loss's mean",
)


def set_denominator(denominator: float | Tensor, *, samples: int | None = None) -> None:
    """Say by what the loss of the next `backward()` divides, in a loop with `samples=` or `split_batches`.

    A party's batch counts in proportion to that number, as it would within a batch of all parties' rows. Quorate finds
    it by itself for PyTorch's losses, for `mean()`, and for a sum that you divide. The run stops if it needs this call,
    as for a compiled or custom loss. In any other loop, and in a single process, the call has no effect.

    Args:
        denominator: The number or the total weight of the values that the loss averages, such as the tokens that
            aren't padding. It does not include the number of micro-batches by which you may divide as well.
        samples: The batch's rows, as `samples=` counts them. None takes them from the model's first input.

    Raises:
        QuorateError: If a value is negative, or no single number.

    Example:
        >>> model = nn.Linear(4, 1)
        >>> inputs, weights = torch.ones(8, 4), torch.arange(8.0)
        >>> loss = model(inputs).squeeze().square() @ (weights / weights.sum())
        >>> quorate.set_denominator(weights.sum(), samples=len(inputs))
        >>> loss.backward()
    """
    if not is_number(denominator):
        raise QuorateError(f"`denominator` must be one number, got {denominator!r:.60}", "mask.sum()")
    if samples is not None and (isinstance(samples, bool) or not isinstance(samples, Integral) or samples < 1):
        raise QuorateError(f"`samples` is the number of the batch's rows, got {samples!r:.60}", "samples=len(batch)")
    value = float(denominator.item() if hasattr(denominator, "item") else denominator)
    if not 0 <= value < inf:
        raise QuorateError(f"`denominator` must be finite and not negative, got {value}", "mask.sum()")
    for watch in _OPEN.get():
        watch.given = (value, samples and int(samples))


def _scale_gradient(scale: float, gradient: Tensor | None) -> Tensor | None:
    if gradient is None:
        return None
    return gradient * scale if scale else torch.zeros_like(gradient)  # a mean over nothing may have given NaN


class _Tally:
    """The backward passes whose gradients one optimizer holds."""

    def __init__(self, optimizer: Optimizer) -> None:
        self._optimizer = optimizer
        self.passes: list[Pass] = []
        self.running: Pass | None = None
        self.has_pass = False
        """Whether there is any, with or without a mean."""
        self.is_hidden = False
        self.sums: list[Pass] = []
        """The passes whose losses have only undivided sums."""
        self.retained = 0
        """The passes that have kept their graph; the next one has another loss on the same batch."""
        self.last_parts: Sequence[Part] = ()
        self._gradients: list[tuple[int, int]] = []

    def clear(self) -> None:
        self.passes = []
        self.sums = []
        self.has_pass = False
        self.is_hidden = False
        self.retained = 0

    def notice_change(self) -> bool:
        """Return whether the gradients were replaced or written since the last call."""
        before = self._gradients
        with DisableTorchFunctionSubclass():
            self._gradients = [(id(each), count_writes(each)) for each in self.list_gradients()]
        return self._gradients != before

    def _list_parameters(self) -> list[Tensor]:
        return [each for group in self._optimizer.param_groups for each in group["params"] if each.requires_grad]

    def list_gradients(self) -> list[Tensor]:
        return [each.grad for each in self._list_parameters() if each.grad is not None]

    def begin_pass(self, new: Pass | None, joins_micro_batches: bool, per_row: bool, stack: ExitStack) -> None:
        """Scale what a pass adds to this optimizer's gradients; those of a personal head stay as they are."""
        scale = 1.0
        if joins_micro_batches:
            scale = steps.choose_scale(self.passes, new, per_row)
        self.running = None if new is None else new._replace(scale=scale)
        if scale == 1:
            return
        for parameter in self._list_parameters():
            stack.enter_context(parameter.register_hook(partial(_scale_gradient, scale)))

    def end_pass(self, is_hidden: bool, keeps_graph: bool, summed: Pass | None) -> None:
        """Count the pass if it has reached this optimizer's parameters."""
        if self.notice_change():
            self.has_pass = True
            self.is_hidden |= is_hidden
            self.retained += keeps_graph
            if self.running is not None:
                self.passes.append(self.running)
            if summed is not None:
                self.sums.append(summed)
        self.running = None


class LossWatch:
    """Follows the backward passes of this thread until `stack` is closed. An optimizer is given by its number.

    Args:
        samples: The length of the training data.
        is_active: Returns whether the next step needs its denominator.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizers: Sequence[Optimizer],
        samples: int,
        is_active: Callable[[], bool],
        stack: ExitStack,
    ) -> None:
        self._rows = BatchRows(model, samples, stack)
        self._tallies = list(map(_Tally, optimizers))
        self.is_active = is_active
        self.is_strict = True
        """Whether a loss without a clear denominator is an error."""
        self.slice_rows: int | None = None
        """The rows of this process's slice of a batch, with `split_batches`."""
        self._lacks_rows = False
        self.given: tuple[float, int | None] | None = None
        """The arguments of `set_denominator`, until a backward pass takes them."""
        self.joins_micro_batches = True
        """Whether each micro-batch's gradient is scaled by its denominator; the caller then applies `correction`."""
        self.has_varied = False
        """Whether the denominator for each row has been seen to depend on the data."""
        stack.enter_context(watch_backward(self._watch_pass))
        _OPEN.set((*_OPEN.get(), self))
        stack.callback(self._close)

    def _close(self) -> None:
        _OPEN.set(tuple(each for each in _OPEN.get() if each is not self))

    def _watch_pass(self, losses: Sequence[Tensor], keeps_graph: bool) -> AbstractContextManager[None]:
        if not self.is_active():
            return nullcontext()
        return self.follow([mean for each in losses for mean in find_means(each, with_sums=True)], keeps_graph)

    @contextmanager
    def follow(self, means: Sequence[Mean], keeps_graph: bool) -> Iterator[None]:
        """Enclose a backward pass."""
        for tally in self._tallies:
            if tally.notice_change():  # by `zero_grad`
                tally.clear()
        sums = [each for each in means if each.is_sum]
        means = [each for each in means if not each.is_sum]
        is_hidden = self.given is None and any(each.denominator is None for each in means)
        new = self._describe_pass(means)
        summed = Pass(None, sums, self.slice_rows or self._rows.count(sums[0]) or 0) if sums and new is None else None
        with ExitStack() as stack:
            for tally in self._tallies:
                tally.begin_pass(new, self.joins_micro_batches, self.slice_rows is not None, stack)
            yield
        for tally in self._tallies:
            tally.end_pass(is_hidden, keeps_graph, summed)

    def _describe_pass(self, means: Sequence[Mean]) -> Pass | None:
        rows = None
        if self.given is not None:
            denominator, rows = self.given
            self.given = None
            found = means[0] if means else Mean(None, 1.0)
            means = [found._replace(denominator=denominator, total_weight=None)]
        means = [each for each in means if each.denominator is not None and 0 <= each.denominator < inf]
        if not means:
            return None
        means.sort(key=lambda each: each.total_weight is None)
        rows = self.slice_rows or rows
        if rows is None:
            rows = self._rows.count(means[0])
            self._lacks_rows |= rows is None or self._rows.is_guess
        retained = max(each.retained for each in self._tallies)
        return Pass((find_caller(), retained, *(each.classes for each in means)), means, rows or 1)

    def peek(self, optimizer: int) -> StepLoss:
        """Return the loss of a step so far; its correction is the whole factor of the backward pass that is running."""
        tally = self._tallies[optimizer]
        if tally.running is None:
            return StepLoss(steps.summarize(steps.list_parts(tally.passes)).density)
        loss = steps.summarize(steps.list_parts([*tally.passes, tally.running]))
        return loss._replace(correction=loss.correction * tally.running.scale)

    def take(self, optimizer: int) -> StepLoss:
        """Return the loss whose gradients an optimizer holds, and begin its next step.

        Raises:
            QuorateError: If no weight is known to be right for these gradients.
        """
        tally = self._tallies[optimizer]
        if not tally.list_gradients() or not self.is_active():
            tally.clear()
        elif not tally.has_pass:  # the script has set the gradients itself
            given = self._describe_pass([])
            tally.is_hidden = given is None and any(each.any() for each in tally.list_gradients())
            tally.passes = [] if given is None else [given]
        parts = steps.list_parts(tally.passes)
        if self.is_strict:
            self._require_one_weight(tally, parts)
        self.has_varied |= any(each.is_uneven for each in parts)
        if parts and tally.last_parts:
            self.has_varied |= not steps.are_close(parts[0].density, tally.last_parts[0].density)
        tally.last_parts = parts
        summed_rows = sum(each.rows for each in tally.sums)
        tally.clear()
        if summed_rows and not parts:  # a sum is a mean with the denominator 1
            return StepLoss(1 / summed_rows)
        return steps.summarize(parts)

    def _require_one_weight(self, tally: _Tally, parts: Sequence[Part]) -> None:
        if tally.is_hidden:
            raise QuorateError(*_HIDDEN)
        if not parts and any(mean.denominator is None for each in tally.sums for mean in each.means):
            raise QuorateError(*_WEIGHTED_SUM)
        if self._lacks_rows:
            raise QuorateError(*_UNKNOWN_ROWS)
        self._compare_parts(parts, tally.last_parts)

    def _compare_parts(self, parts: Sequence[Part], before: Sequence[Part]) -> None:
        """Refuse means that need different weights. Those with a fixed ratio, as for pixels and rows, need none."""
        if steps.have_one_density(parts):
            return
        first = parts[0]
        other = next(each for each in parts if not steps.are_close(each.density, first.density))
        differ = any(each.is_uneven for each in parts)
        if [each.rows for each in parts] == [each.rows for each in before]:
            for now, then in zip(parts, before, strict=True):
                differ |= not steps.are_close(now.density * before[0].density, then.density * first.density)
        if differ:
            raise QuorateError(_DIFFERENT[0].format(first=first.denominator, second=other.denominator), _DIFFERENT[1])

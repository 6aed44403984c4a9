"""Watches the backward passes of a loop's iterations, to learn whether a step is a plain sum over micro-batches."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Sequence

from torch import Tensor
from torch.optim import Optimizer

from quorate.core.torch_internals import DisableTorchFunctionSubclass, get_sparse_values
from quorate.loops.script.backward import find_caller
from quorate.loops.script.sharding import get_local

_DEPTH = 3  # operations at the end of a loss, which show whether a term has been added to it
_NO_BACKWARD = "not each of them calls `backward()`"
_OTHER_LOSS = "they don't all compute the same loss"
_ZEROED = "the gradients are set to zero between them"
_RESCALED = "the gradients are scaled between them"
_STEPS_WITHIN = "the step is within their loop; make it after that loop"


def has_gradients(optimizers: Sequence[Optimizer]) -> bool:
    """Return whether any gradient is not zero, without an exchange."""
    parameters = (each for optimizer in optimizers for group in optimizer.param_groups for each in group["params"])
    with DisableTorchFunctionSubclass():
        gradients = (each.grad for each in parameters if each.grad is not None)
        return any(bool((get_sparse_values(each) if each.is_sparse else get_local(each)).any()) for each in gradients)


def _describe_loss(loss: Tensor) -> Hashable:
    level = [loss.grad_fn]
    names = []
    for _ in range(_DEPTH):
        nodes = [each for each in level if each is not None]
        names.append(tuple(each.name() for each in nodes))
        level = [following for each in nodes for following, _ in each.next_functions]
    return tuple(names)


class AccumulationWatch:
    """Watches the iterations of one step."""

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        self._optimizers = optimizers
        self._iterations: list[list[Hashable]] = []
        self._had_gradients = False
        self._was_scaled = False
        self._is_closed = False
        self._problem = ""

    @property
    def iterations(self) -> int:
        """Their number so far."""
        return len(self._iterations)

    def begin_iteration(self) -> None:
        """Note that the script gets its next micro-batch."""
        self._had_gradients = bool(self._iterations) and has_gradients(self._optimizers)
        self._iterations.append([])

    def note_backward(self, losses: Sequence[Tensor]) -> None:
        """Note a backward pass that is about to run."""
        if not self._iterations or self._is_closed:
            return
        if self._had_gradients and not has_gradients(self._optimizers):
            self._problem = _ZEROED
        elif self._was_scaled:
            self._problem = _RESCALED
        self._had_gradients = False
        self._iterations[-1].append((find_caller(), *map(_describe_loss, losses)))

    def note_scaling(self) -> None:
        """Note that the script multiplies the gradients by a number."""
        self._was_scaled = True

    def close(self, has_stepped: bool) -> None:
        """Note the end of an inner loop."""
        self._is_closed = True
        if has_stepped:
            self._problem = _STEPS_WITHIN

    def count_repeated_passes(self) -> int:
        """Return the most backward passes of an iteration that one line of the script has made."""
        return max((max(Counter(each).values(), default=0) for each in self._iterations), default=0)

    def find_problem(self) -> str:
        """Return why some of the iterations can't stand for all; "" if they can."""
        if not self._iterations or not all(self._iterations):
            return _NO_BACKWARD
        if any(each != self._iterations[0] for each in self._iterations):
            return _OTHER_LOSS
        return self._problem

"""Observes what a script does between two steps."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from torch.optim import Optimizer

from quorate.core.torch_internals import DisableTorchFunctionSubclass, get_sparse_values
from quorate.loops.script.backward import find_caller
from quorate.loops.script.sharding import get_local
from quorate.loops.step.gradients import Gradients
from quorate.loops.work.step_shape import COMMUNICATES, READS_EARLY, Observed
from quorate.training.miniature import list_parameters


def _has_gradients(optimizers: Sequence[Optimizer]) -> bool:
    """Return whether any gradient is not zero, without an exchange."""
    parameters = (each for optimizer in optimizers for each in list_parameters(optimizer))
    with DisableTorchFunctionSubclass():
        gradients = (each.grad for each in parameters if each.grad is not None)
        return any(bool((get_sparse_values(each) if each.is_sparse else get_local(each)).any()) for each in gradients)


class StepWatch:
    """A step also ends if the script reads its gradients and then drops them, as a `GradScaler` does at times."""

    def __init__(self, gradients: Gradients, count_collectives: Callable[[], int]) -> None:
        self._gradients = gradients
        self._count_collectives = count_collectives
        self._collectives: int | None = None  # at the start of an observed micro-batch
        self._has_backward = False
        self._is_undecided = False  # whether the last read has ended a step
        self.observed = Observed()
        self.accumulated = 0
        """The iterations since the last step, also in the pass before."""
        self.exchanged: set[int] = set()
        """The optimizers whose gradients the present iteration has read."""
        self.has_scaled = False
        self.reads_early = False
        """Whether the script has ever added to gradients that it had read."""

    def restart(self) -> None:
        """Note that a step has ended."""
        self.observed = Observed()
        self.accumulated = 0
        self._is_undecided = False

    def begin_iteration(self) -> None:
        """Note that the script gets its next item."""
        self.accumulated += 1
        self._has_backward = False

    def begin_micro_batch(self, is_observing: bool) -> None:
        """Note that an iteration begins, or one of an inner loop."""
        self.exchanged = set()
        self.has_scaled = False
        self._gradients.has_early_read = False
        self._collectives = self._count_collectives() if is_observing else None

    def note_backward(self) -> None:
        """Note a call of `backward()`."""
        reads = self._gradients.reads
        for number, each in enumerate(reads):
            adds = each.is_exchanged and _has_gradients([each.optimizer])
            self.reads_early |= adds
            # A second gradient of one iteration, as in SAM, belongs to the same step.
            each.is_continued |= adds or (each.is_exchanged and number in self.exchanged)
        if self._is_undecided and _has_gradients([reads[0].optimizer]):
            self.reads_early = True
            self.observed.problem = READS_EARLY
        elif self._is_undecided:
            self.restart()
            self.accumulated = 1
        self._is_undecided = False
        self._has_backward = True
        if self._collectives is not None:
            observed = self.observed
            observed.callers[find_caller()] += 1
            observed.most_calls = max(observed.most_calls, *observed.callers.values())

    @contextmanager
    def watch_backward(self) -> Iterator[None]:
        """Enclose a backward pass of the first step; later ones also send Quorate's own messages."""
        before = self._count_collectives()
        yield
        if self._count_collectives() != before:
            self.observed.problem = COMMUNICATES

    def end_micro_batch(self) -> None:
        """Note the end of a micro-batch that is not the last one of its step."""
        observed = self.observed
        if self._gradients.has_early_read or self.has_scaled:
            observed.problem = READS_EARLY
        self._is_undecided |= 0 in self.exchanged
        observed.has_inner_steps |= bool(self.exchanged) and 0 not in self.exchanged
        if self._collectives is not None:
            observed.has_collectives |= self._collectives != self._count_collectives()

    def end_iteration(self) -> None:
        """Count the iteration that `begin_iteration` has begun."""
        if self._has_backward or self.observed.items:
            self.observed.items += 1
            self.observed.is_complete &= self._has_backward

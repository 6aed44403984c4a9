"""What `quorate.distributed` yields, in a process group and in a federation."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from types import TracebackType
from typing import Any, Self

from quorate.core.errors import QuorateError
from quorate.loops.step.step import Step


class Loop(ABC):
    """A training loop that runs together with those of other workers.

    In a process group, it is a `DistributedLoop`, which describes each member in detail. The workers of a federation
    don't wait for each other, so there `synchronize`, `average_copy`, `state_dict` and `load_state_dict` raise a
    `QuorateError`.

    Example:
        >>> # in a script that `torchrun --nproc-per-node 2` starts
        >>> model = nn.Linear(1, 1)
        >>> optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        >>> with quorate.distributed(model, optimizer, "local_sgd", period=2) as loop:
        ...     while loop.steps < 4 and not loop.is_over:
        ...         optimizer.zero_grad()
        ...         model(torch.ones(1)).sum().backward()
        ...         optimizer.step()
        >>> isinstance(loop, quorate.Loop)
        True
    """

    def _open(self, step: Step) -> None:
        """Start a transport, and register all hooks."""
        self._step = step
        self._script = step.script
        self._has_ended = False
        with ExitStack() as stack:
            step.start(stack)
            self._cleanup = stack.pop_all()

    def common(self) -> AbstractContextManager[None]:
        """Load the last model that all workers have in common within this context, without any communication.

        Any processes may enter it, and training does not change. The model lacks the steps that have not been averaged
        yet. In a process group, all processes can resume from a checkpoint that one writes here, with that process's
        optimizer.
        """
        return self._show_common()

    @contextmanager
    def _show_common(self) -> Iterator[None]:
        """Do what `common` does; if the program keeps no common model, leave the worker's own."""
        script = self._script
        if self._has_ended or self.is_over or script.shown.is_active:
            yield
            return
        with script.uses.show_common(lacks_steps=script.has_own_model()), self._step.transport.common.show_common():
            yield

    def train(self) -> Iterator[Any]:
        """Make the steps of the argument `audited` until the run ends, and yield what its function returns."""
        raise QuorateError(
            "`loop.train()` has no steps to make", "give `audits`, `auditor` and `audited`, with `federation=`"
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool | None:
        """Unless an error occurred, give this worker the final model; then always remove the hooks."""
        with self._cleanup:
            try:
                if kind is None:
                    self._step.finish()
                elif kind is KeyboardInterrupt:
                    self._script.between_passes.close()
                    self._script.uses.report_interruption()
            finally:
                self._has_ended = True
        return None

    def _read_clock(self, steps: int) -> int:
        """Return the clock for the script if it has `split_work`, and otherwise the transport's steps."""
        clock = self._script.clock
        clock.was_read = True
        return clock.read(steps)

    @property
    def gain(self) -> float:
        """The steps of one machine that the last step was worth; 1 without `quorate.split_work`."""
        return self._script.clock.gain

    def _adapt_to_framework(self) -> bool:
        """Leave it to a framework to end its loop when `is_over`; return whether the samplers have got new seeds."""
        return False

    @property
    @abstractmethod
    def steps(self) -> int:
        """The number of steps that the run has done, with those that `split_work` or a federation has saved."""

    @property
    @abstractmethod
    def is_over(self) -> bool:
        """Whether the run has ended; a federation's may end before this worker's loop does."""

    @property
    @abstractmethod
    def is_sharded(self) -> bool:
        """Whether FSDP2 shards the model."""

    @property
    @abstractmethod
    def shares(self) -> Sequence[int]:
        """How much of a batch each process of the process group should get, relative to the others."""

    @abstractmethod
    def set_batch_sizes(self, sizes: Sequence[int]) -> None:
        """Weight each process by its number of samples in the current batch, and a federation's worker by their sum."""

    @abstractmethod
    def exchange(self, is_scaled: bool = False) -> None:
        """Exchange the gradients within the process group now, instead of when they are first read."""

    @abstractmethod
    def begin_batch(self) -> None:
        """Broadcast changed buffers as a call of the model does, in a loop that calls only parts of the model."""

    @abstractmethod
    def averaged(self) -> AbstractContextManager[None]:
        """Return a context in which the model is the workers' average; in a federation, that of the last round."""

    @abstractmethod
    def checkpoint(self) -> AbstractContextManager[None]:
        """Return a context in which all workers have one model, and in which to save a checkpoint."""

    def _evaluate_on_all(self, is_last: bool = False) -> AbstractContextManager[None]:
        """Return the context of a framework's evaluation, which must not wait for a whole model to cross a slow link.

        Args:
            is_last: Whether no step follows, so that the model must be the final one.
        """
        return self.averaged()

    @abstractmethod
    def _save_on_any(self, with_state: bool = True) -> AbstractContextManager[None]:
        """Return the best context in which to save, for a framework's method that rank 0 may also call alone."""

    @abstractmethod
    def synchronize(self) -> None:
        """Give all workers the same model now."""

    @abstractmethod
    def average_copy(self, model: Any) -> None:
        """Average a copy of the model over the workers, in place."""

    @abstractmethod
    def state_dict(self) -> dict[str, Any]:
        """Return a copy of this process's state."""

    @abstractmethod
    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Continue from the result of `state_dict`."""

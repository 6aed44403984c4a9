"""What `quorate.distributed` yields, in a process group and in a federation."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any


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

    _is_enclosed = True  # by a `with`, after which an interrupted script goes on
    _was_interrupted = False

    @property
    @abstractmethod
    def steps(self) -> int:
        """The number of steps that the run has done; in a federation, with those that this worker has skipped."""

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
    def common(self) -> AbstractContextManager[None]:
        """Return a context in which the model is the last common one, to validate or save without communication."""

    @abstractmethod
    def averaged(self) -> AbstractContextManager[None]:
        """Return a context in which the model is the workers' average; in a federation, that of the last round."""

    @abstractmethod
    def checkpoint(self) -> AbstractContextManager[None]:
        """Return a context like `averaged`, in which to save all that is needed to resume the run."""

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

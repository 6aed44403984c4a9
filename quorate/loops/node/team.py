"""The processes of one worker. They have one model, or a shard of it each, and follow the first one."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Any, Protocol

from torch import Tensor

from quorate.loops.node.random_streams import separate_streams
from quorate.loops.node.replicas import Replicas
from quorate.loops.node.step_mean import StepMean

_NUMBERS = 5
_WAITING, _REQUEST = -1, -2


class GradientMean(Protocol):
    """Averages the gradients of a team that has no other process group around it, as DDP would."""

    @property
    def weight(self) -> float | None:
        """That of this process; None for equal weights."""

    def keep_gradients(self, are_kept: bool) -> None:
        """Leave each process its own gradients from now on, or average them again."""

    def follow_model(self) -> None:
        """Learn that the team has overwritten the model."""


class Team:
    """All processes must make the same calls.

    Args:
        everyone: None for a single process.
        is_sharded: Whether FSDP2 shards the model over the processes.
    """

    def __init__(
        self, everyone: Replicas | None = None, mean: GradientMean | None = None, is_sharded: bool = False
    ) -> None:
        self._everyone = everyone
        self._mean = mean
        self.is_sharded = is_sharded
        self.node: Any = None if everyone is None else everyone.node
        self.rank: int = 0 if self.node is None else self.node.rank
        self.is_first = self.rank == 0
        self.size: int = 1 if self.node is None else self.node.size
        self._step_mean: StepMean | None = None
        self.serve: Callable[[Any], None] = lambda request: None
        """Answers a `request` on the other processes."""

    def gather(self, value: Any) -> list[Any]:
        """Return a JSON value of each process, in the order of their ranks."""
        return [value] if self._everyone is None else list(self._everyone.gather_json(value))

    def follow_numbers(self, numbers: list[int]) -> list[int]:
        """Return the numbers of the first process; this is quicker than `gather`."""
        return numbers if self._everyone is None else self._everyone.gather_numbers(numbers)[0]

    def wait_for_numbers(self, numbers: list[int]) -> list[int]:
        """Like `follow_numbers`, for up to five that are not negative, however long the first process waits."""
        while True:
            found = self.follow_numbers((numbers + [0] * _NUMBERS)[:_NUMBERS])
            if found[0] == _REQUEST:
                self.serve(self.gather(None)[0])
            elif found[0] != _WAITING:
                return found[: len(numbers)]

    def keep_waiting(self) -> None:
        """Tell the processes in `wait_for_numbers` that the first one is alive, before their call times out."""
        self.follow_numbers([_WAITING] * _NUMBERS)

    def request(self, value: Any) -> None:
        """Let the processes in `wait_for_numbers` call `serve` with a JSON value."""
        self.follow_numbers([_REQUEST] * _NUMBERS)
        self.gather(value)

    def follow_tensors(self, tensors: Sequence[Tensor]) -> None:
        """Overwrite tensors of the model with those of the first process."""
        if self._everyone is not None:
            self._everyone.broadcast(list(tensors))
        if self._mean is not None:
            self._mean.follow_model()

    @property
    def stepping(self) -> int:
        """The number of processes that take steps of their own."""
        return 1 if self._step_mean is None else self.size

    def separate_draws(self, stack: ExitStack) -> None:
        """Give processes with equal seeds different random numbers, until a stack is closed."""
        if self.node is not None:
            stack.enter_context(separate_streams(self.node))

    def begin_own_steps(self) -> None:
        """Average the processes' steps from now on, and not their gradients; a clock gains more by that."""
        if self._everyone is None or self.is_sharded or self._step_mean is not None:
            return
        self._step_mean = StepMean(self.node, self._everyone.device)
        if self._mean is not None:
            self._mean.keep_gradients(True)

    def end_own_steps(self) -> None:
        """Average the processes' gradients again."""
        self._step_mean = None
        if self._mean is not None:
            self._mean.keep_gradients(False)

    def average_steps(self, list_tensors: Callable[[], Sequence[Tensor]], weight: float | None = None) -> None:
        """Give all processes the mean of some tensors, if they take steps of their own."""
        if self._mean is not None:
            weight = self._mean.weight
        if self._step_mean is not None:
            self._step_mean.average(list_tensors(), 1 / self.size if weight is None else weight)

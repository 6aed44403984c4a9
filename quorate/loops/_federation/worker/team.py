"""The processes of one worker. They have one model, or a shard of it each, and the first one talks to the server."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack
from typing import Any

from torch import Tensor

from quorate.engines.processes.node import ProcessNode
from quorate.loops.group._step_mean import StepMean
from quorate.loops.group.random_streams import separate_streams
from quorate.loops.group.replicas import Replicas
from quorate.loops.group.training_loop import DistributedLoop
from quorate.loops.script._hooks import replace_attributes

_NUMBERS = 5
_WAITING, _REQUEST = -1, -2


class Team:
    """Lets the other processes follow the first one; all must make the same calls.

    Args:
        loop: The loop that keeps the processes equal; None for a single process, and for a sharded model.
        shards: The node of the processes, if FSDP2 shards the model over them.
    """

    def __init__(self, loop: DistributedLoop | None, shards: ProcessNode | None = None) -> None:
        self.loop = loop
        self.is_sharded = shards is not None
        self.node: Any = shards if loop is None else loop._node
        self._everyone = None if loop is None else loop._model.everyone
        if shards is not None:
            self._everyone = Replicas(shards, shards.device)
        self.rank: int = 0 if self.node is None else self.node.rank
        self.is_first = self.rank == 0
        self.size: int = 1 if self.node is None else self.node.size
        self._step_mean: StepMean | None = None
        self.serve: Callable[..., None] = lambda *_: None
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
                self.serve(*found[2 : 2 + found[1]])
            elif found[0] != _WAITING:
                return found[: len(numbers)]

    def keep_waiting(self) -> None:
        """Tell the processes in `wait_for_numbers` that the first one is alive, before their call times out."""
        self.follow_numbers([_WAITING] * _NUMBERS)

    def request(self, *numbers: int) -> None:
        """Let the processes in `wait_for_numbers` call `serve` with up to three numbers."""
        self.follow_numbers([_REQUEST, len(numbers), *numbers, *[0] * _NUMBERS][:_NUMBERS])

    def follow_tensors(self, tensors: Sequence[Tensor]) -> None:
        """Overwrite tensors of the model with those of the first process."""
        if self._everyone is not None:
            self._everyone.broadcast(list(tensors))
        for each in () if self.loop is None else self.loop._loops:
            each.copy_from_model(statistics=True)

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
        if self.loop is not None and self._step_mean is None:
            self._step_mean = StepMean(self.node, self.node.device)
            for each in self.loop._loops:
                each._keep_gradients()

    def end_own_steps(self) -> None:
        """Average the processes' gradients again."""
        self._step_mean = None
        for each in () if self.loop is None else self.loop._loops:
            each._keeps_gradients = False

    def follow_average(self, optimizer: int, function: Callable[[bool], None]) -> AbstractContextManager[None]:
        """Return a context in which each average of gradients is followed by a call, which learns of a scaler."""
        assert self.loop is not None
        loop = self.loop._loops[optimizer]
        return replace_attributes(loop, _after_average=lambda: function(loop._was_scaled))

    def average_steps(self, list_tensors: Callable[[], Sequence[Tensor]]) -> None:
        """Give all processes the mean of some tensors, if they take steps of their own."""
        if self._step_mean is not None and self.loop is not None:
            weight = self.loop._group.weight
            self._step_mean.average(list_tensors(), 1 / self.size if weight is None else weight)

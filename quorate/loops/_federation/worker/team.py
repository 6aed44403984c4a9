"""The processes of one worker. They average their gradients in each step, and the first one talks to the server."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import Tensor

from quorate.loops.group.training_loop import DistributedLoop

_NUMBERS = 5
_WAITING = -1


class Team:
    """Lets the other processes follow the first one; all must make the same calls.

    Args:
        loop: The loop that keeps the processes equal; None for a single process.
    """

    def __init__(self, loop: DistributedLoop | None) -> None:
        self.loop = loop
        self.rank = 0 if loop is None else loop._node.rank
        self.is_first = self.rank == 0
        self.size = 1 if loop is None else loop._node.size

    def gather(self, value: Any) -> list[Any]:
        """Return a JSON value of each process, in the order of their ranks."""
        return [value] if self.loop is None else list(self.loop._model.everyone.gather_json(value))

    def follow_numbers(self, numbers: list[int]) -> list[int]:
        """Return the numbers of the first process; this is quicker than `gather`."""
        return numbers if self.loop is None else self.loop._model.everyone.gather_numbers(numbers)[0]

    def wait_for_numbers(self, numbers: list[int]) -> list[int]:
        """Like `follow_numbers`, for up to five that are not negative, however long the first process waits."""
        while True:
            found = self.follow_numbers((numbers + [0] * _NUMBERS)[:_NUMBERS])
            if found[0] != _WAITING:
                return found[: len(numbers)]

    def keep_waiting(self) -> None:
        """Tell the processes in `wait_for_numbers` that the first one is alive, before their call times out."""
        self.follow_numbers([_WAITING] * _NUMBERS)

    def follow_tensors(self, tensors: Sequence[Tensor]) -> None:
        """Overwrite tensors of the model with those of the first process."""
        if self.loop is not None:
            self.loop._model.everyone.broadcast(list(tensors))
            for each in self.loop._loops:
                each.copy_from_model(statistics=True)

"""The workers of a parameter server: their clocks, the bound on staleness, and replies in transit."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from quorate.core.messages import Message
from quorate.core.node import Departed, Node
from quorate.programs.common.barrier import is_barrier


class WorkerClocks:
    """Tracks the clocks of a server's workers, and enforces the bound on staleness.

    A worker's clock is the number of updates that it has pushed. A pull at clock c is answered when all updates up to
    clock c - staleness have arrived, and, at a barrier, all up to c.

    Args:
        ranks: the workers' ranks.
        start: the clock of all workers at the start.
        steps: the workers' clock at the end of the run.
        staleness: how far a worker's clock may be ahead of the slowest one's when it receives parameters.
        barrier: steps between two barriers.
    """

    def __init__(
        self, node: Node, ranks: Iterable[int], start: int, steps: int, staleness: float, barrier: int
    ) -> None:
        """Set each worker's step counter to `start`, and store the staleness bound and barrier interval."""
        self._node, self._steps, self._staleness, self._barrier = node, steps, staleness, barrier
        self.clocks = dict.fromkeys(ranks, start)
        self.reached = start
        """The clock that all workers have reached."""
        self.pushed: dict[int, Any] = {}
        """Updates of an incomplete round, by rank."""
        self._pulls: dict[int, int] = {}
        self._replies: dict[int, Any] = {}

    def is_barrier(self, clock: int) -> bool:
        """Return whether all workers wait for one another at a clock."""
        return is_barrier(clock, self._barrier, self._steps)

    @property
    def slowest(self) -> int:
        """The clock of the slowest worker; the final clock if all workers have failed."""
        return min(self.clocks.values(), default=self._steps)

    def advance(self) -> range:
        """Return the clocks that all workers have reached since the last call, in ascending order."""
        first, self.reached = self.reached + 1, max(self.slowest, self.reached)
        return range(first, self.reached + 1)

    def add_pull(self, rank: int, clock: int) -> None:
        """Register that a worker waits for a reply."""
        self._pulls[rank] = clock

    def take_ready(self) -> list[int]:
        """Return the workers whose pulls the bound allows now, in the order of ranks, and remove these pulls."""
        slowest = self.slowest
        ranks = [
            rank
            for rank, clock in sorted(self._pulls.items())
            if slowest >= (clock if self.is_barrier(clock) else clock - self._staleness)
        ]
        for rank in ranks:
            del self._pulls[rank]
        return ranks

    def reply(self, rank: int, message: Message, tag: int) -> None:
        """Start sending a reply to a worker; the previous reply to it must have been sent."""
        self._replies[rank] = self._node.send(rank, message, tag)

    async def wait_for_replies(self, rank: int | None = None) -> None:
        """Wait until the reply to a worker, or to all workers, has been sent, so that its tensors may be written to."""
        for each in list(self._replies) if rank is None else [rank]:
            reply = self._replies.pop(each, None)
            if reply is not None:
                try:
                    await reply
                except Departed as departure:
                    self.remove(departure.rank)

    def remove(self, rank: int) -> None:
        """Continue without a worker that has failed."""
        for table in (self.clocks, self.pushed, self._pulls):
            table.pop(rank, None)

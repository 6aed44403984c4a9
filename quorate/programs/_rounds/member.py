"""What a server knows of one process of a worker."""

from __future__ import annotations

from dataclasses import dataclass, field

from quorate.programs._rounds.messages import Hello
from quorate.programs._rounds.rule import Contribution


@dataclass
class Member:
    """One process of a worker.

    Args:
        version: That of the last model which it is known to have.
        is_fresh: Whether it has had no other server.
        received: The sequence number of its last update.
        taken: For each fragment, that of its last update in a round.
        made: The steps that it had made by its last update in a round.
        is_welcome: Whether it has got the run's model on its present connection.
        is_behind: Whether it gets no results, since it has not confirmed old ones.
        has_ended: Whether its loop has ended, so that it only answers a change of the pace.
    """

    hello: Hello
    is_fresh: bool
    version: int = -1
    received: int | None = None
    taken: dict[int, int] = field(default_factory=dict)
    made: int | None = None
    is_welcome: bool = False
    is_behind: bool = False
    has_ended: bool = False
    same_batch: bool | None = None
    has_last_model: bool = False

    def count_new_steps(self, contribution: Contribution, period: int) -> int:
        """Return the steps that a contribution adds to those in earlier rounds, and remember them."""
        update = contribution.update
        if self.hello.process != contribution.process:  # the update of a process that has been replaced
            return 0
        before = self.made
        if before is None:  # its earlier steps went to the previous server
            before = max(0, update.made - round(period * update.speed))
        self.made = max(before, update.made)
        return self.made - before

"""What a server knows of one process of a worker."""

from __future__ import annotations

from dataclasses import dataclass, field

from quorate.programs.rounds.messages import Cursor, Hello, Update
from quorate.programs.rounds.rule import Contribution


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
        is_leaving: Whether it has sent its last packet.
        was_welcome: Whether it has got this server's model on any connection, so that it has no newer one.
        is_replaced: Whether its next welcome replaces its model.
        faults: How often it has had to reload the model.
        heard: The time since which it owes an update.
        reached: The step of its last update; likewise its speed, the seconds of its steps, and its last delay.
        position: The same step, or its clock if that is further.
        has_finished: Whether its loop has ended by itself before the run, so that it has no steps left.
        has_ended_at_validation: Whether it has ended right after a pooled validation.
        is_sending: Whether an update has begun to arrive.
        share: Its share of the data, if that is known; `offer` is set until it has taken that.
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
    is_leaving: bool = False
    was_welcome: bool = False
    is_replaced: bool = False
    faults: int = 0
    heard: float = 0.0
    reached: int = 0
    position: int = 0
    has_finished: bool = False
    has_ended_at_validation: bool = False
    speed: float = 1.0
    step_seconds: float = 0.0
    delay: float = 0.0
    is_sending: bool = False
    is_stalled: bool = False
    share: int | None = None
    offer: Cursor | None = None
    scale: float | None = None
    lacks_room: bool = False

    def note_update(self, update: Update, now: float, seconds: float) -> None:
        """Remember what a complete update says of the process, given the seconds of its upload."""
        self.received = update.sequence
        self.has_ended = update.has_ended
        self.heard = now
        self.reached = update.step
        self.position = max(update.step, 0 if update.schedule is None else update.schedule.clock)
        self.has_finished |= update.ending == "own"
        self.has_ended_at_validation |= update.follows_validation
        self.speed = update.speed
        self.scale = update.scale
        self.lacks_room = update.lacks_room
        self.step_seconds = update.step_seconds
        # Its result takes about as long as the upload, and the first update can't tell any delay.
        self.delay = max(update.delay or self.delay, seconds)

    def describe_own_state(self) -> dict[str, object]:
        """Return the fields of a `State` that are for this process alone."""
        return {"same_batch": bool(self.same_batch), "faults": self.faults, "cursor": self.offer}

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

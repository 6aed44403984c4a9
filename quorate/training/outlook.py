"""What a script's loop and its program tell each other for the status lines."""

from __future__ import annotations

from dataclasses import dataclass

REMAINING_TIME = "remaining time"
LOOP_TIME = "remaining time of this loop"
EPOCH_TIME = "epoch time"


@dataclass
class Outlook:
    """What a script's loop knows of its run, and its program does not. Only messages read it.

    Args:
        earlier_steps: The steps before a checkpoint from which the program has started again at 0.
        span: The name of the time that can be estimated, such as `EPOCH_TIME`.
        work: The steps that one machine would make in that time; None if they are unknown.
        was_timed: Whether a status line has given the duration of a step.
    """

    earlier_steps: int = 0
    span: str = REMAINING_TIME
    work: int | None = None
    was_timed: bool = False

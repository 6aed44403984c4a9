"""What the status lines of a script have in common: their step numbers, their estimates, and how much they say.

In a message, a step is one that the workers really make. The steps that one machine would need are "the work of" these.
"""

from __future__ import annotations

import os
from dataclasses import dataclass

from quorate.training._script import Script

VERBOSE = "QUORATE_VERBOSE"
REMAINING_TIME = "remaining time"
LOOP_TIME = "remaining time of this loop"
EPOCH_TIME = "epoch time"


def is_verbose() -> bool:
    """Return whether the user has asked for the settings of a run, and their changes."""
    return os.environ.get(VERBOSE, "") not in ("", "0")


def format_seconds(seconds: float) -> str:
    """Return a duration with a suitable unit."""
    if seconds < 0.1:
        return f"{1000 * seconds:.3g} ms"
    if seconds < 120:
        return f"{seconds:.3g} s"
    if seconds < 7200:
        return f"{seconds / 60:.1f} min"
    return f"{seconds / 3600:.1f} h"


def describe_work(done: int, total: int | None = None) -> str:
    """Return a reading of the clock, which counts one machine's steps, and the run's length if that is known."""
    if total is None:
        return f"the work of {done} steps"
    return f"the work of {done} of {total} steps"


@dataclass
class Outlook:
    """What a script's loop knows of its run, and its program does not. Only messages read it.

    Args:
        earlier_steps: The steps before a checkpoint from which the program has started again at 0.
        span: The name of the time that can be estimated, such as `EPOCH_TIME`.
        work: The steps that one machine would make in that time; None if they are unknown.
    """

    earlier_steps: int = 0
    span: str = REMAINING_TIME
    work: int | None = None


def get_outlook(script: Script) -> Outlook:
    """Return a script's outlook; a simulated script has none, since it prints nothing."""
    return getattr(script, "outlook", Outlook())


def name_next_step(script: Script, done: int) -> str:
    """Return the beginning of a line about the step that follows a program's `done` steps."""
    return f"step {get_outlook(script).earlier_steps + done + 1}"

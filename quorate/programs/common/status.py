"""What the status lines of a script have in common: their step numbers, their estimates, and how much they say.

In a message, a step is one that the workers really make. The steps that one machine would need are "the work of" these.
"""

from __future__ import annotations

import os

from quorate.training.outlook import Outlook
from quorate.training.script import Script

VERBOSE = "QUORATE_VERBOSE"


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


def describe_duration(step_seconds: float, outlook: Outlook, *, saves_steps: bool) -> str:
    """Return the duration of a step, and the first estimate of the run's time that follows from it.

    Args:
        saves_steps: Whether the script will skip steps; how many is not known yet.
    """
    text = f"about {format_seconds(step_seconds)}"
    if not outlook.work:
        return text
    text += f". Estimated {outlook.span}: {format_seconds(outlook.work * step_seconds)}"
    if saves_steps:
        text += ", if no iterations are skipped"
    return text


def name_next_step(script: Script, done: int) -> str:
    """Return the beginning of a line about the step that follows a program's `done` steps."""
    return f"step {script.outlook.earlier_steps + done + 1}"

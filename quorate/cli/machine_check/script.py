"""The loop of the check, as a user would write it. It runs from a copy outside the package; see `phases`."""

from __future__ import annotations

from collections.abc import Callable

import quorate


def run_pass(train_step: Callable[[], None], length: int) -> int:
    """Do the work of `length` steps together with the other processes, and return the steps that this one has made."""
    indices = []
    for index in quorate.split_work(range(length)):
        train_step()
        indices.append(index)
    return len(indices)

"""Keeps the scheduler of a user's optimizer function at the run's step."""

from __future__ import annotations

from quorate.core.trees import Tree
from quorate.training.optimizer import Update
from quorate.training.training import Training


def align_scheduler(training: Training, update: Update, state: Tree, step: int) -> Tree:
    """Return an optimizer's state whose scheduler is at a step, counted from 0, as [learning_rate] is.

    By itself, a scheduler counts the optimizer's updates. A program needs this function if it resets the optimizer,
    skips steps, or makes several updates in a step.
    """
    if training.script is not None or training.task.rules.before_0_6:  # a user's loop calls its scheduler itself
        return state
    return update.state_at_step(state, step)

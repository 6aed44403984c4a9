"""Precautions for simulating a program without a `Plan`, whose author may not know that workers share tensors."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch

from quorate.core.errors import RunError
from quorate.core.warning_kinds import Expense, issue_warning
from quorate.runs.recipe.recipe import Recipe
from quorate.training.prepared import PreparedTask
from quorate.training.training import Training

_MANY_ENTRIES = 10**9  # of copies, if every worker gathers the updates of all


@contextmanager
def guard_shared_tensors(recipe: Recipe, size: int, training: PreparedTask) -> Iterator[bool]:
    """Yield whether each worker needs its own tensors.

    Raises:
        RunError: At the end, if the workers have written to their common initial parameters.
    """
    if size == 1 or hasattr(recipe.program.func, "plan") or not isinstance(training, Training):
        yield False
        return
    if size**2 * training.layout.numel > _MANY_ENTRIES:
        text = (
            "each simulated worker gets a copy of the tensors that it restores and receives, which may take much"
            " memory. If the program never writes to them, as `check_aliasing = true` in [simulator] tests, declare it"
            " by `@with_plan`"
        )
        issue_warning(Expense(text), stacklevel=2)
    before = training.initial().clone()
    yield True
    if not torch.allclose(before, training.initial(), rtol=0, atol=0, equal_nan=True):
        raise RunError(
            "the program has written to `training.initial()`, which all simulated workers share",
            "use `training.initial().clone()`",
        )

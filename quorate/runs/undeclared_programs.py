"""Precautions for simulating a program without a `Plan`, whose author may not know that workers share tensors."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch

from quorate.core.errors import RunError
from quorate.core.warning_kinds import Unresolved, issue_warning
from quorate.runs.recipe.recipe import Recipe
from quorate.training.prepared import PreparedTask
from quorate.training.training import Training

_MAX_COPIED_ENTRIES = 10**9  # if every worker gathers the updates of all


@contextmanager
def guard_shared_tensors(recipe: Recipe, size: int, training: PreparedTask) -> Iterator[bool]:
    """Yield whether each worker needs its own tensors.

    Raises:
        RunError: At the end, if the workers have written to their common initial parameters.
    """
    if size == 1 or hasattr(recipe.program.func, "plan") or not isinstance(training, Training):
        yield False
        return
    is_affordable = size**2 * training.layout.numel <= _MAX_COPIED_ENTRIES
    if not is_affordable:
        text = (
            "to save memory, simulated workers share the tensors that they restore and receive, so the program must"
            " not write to them. `check_aliasing = true` in [simulator] tests that, and `@with_plan` declares it"
        )
        issue_warning(Unresolved(text), stacklevel=2)
    before = training.initial().clone()
    yield is_affordable
    if not torch.allclose(before, training.initial(), rtol=0, atol=0, equal_nan=True):
        raise RunError(
            "the program has written to `training.initial()`, which all simulated workers share",
            "use `training.initial().clone()`",
        )

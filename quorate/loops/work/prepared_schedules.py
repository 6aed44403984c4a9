"""Keeps a schedule that Accelerate has prepared at its place when a run resumes with another number of processes.

Accelerate calls such a scheduler once for each process in each step, so a script multiplies its length by their number.
A checkpoint has the count of these calls, which would mean another step for another number.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import wraps
from typing import Any

from torch.optim.lr_scheduler import LambdaLR

from quorate.core.errors import QuorateError
from quorate.core.log import print_event
from quorate.loops.script.accelerate_internals import list_prepared_schedulers
from quorate.loops.script.clock import Clock
from quorate.loops.script.hooks import replace_attributes

_SKIPPED_SHARE = 0.02  # of the steps, which a `GradScaler` may have skipped without a call of the scheduler
_CALLS = "quorate_calls"
"""The attribute, saved with a converted scheduler, that has its calls in each step. The clock can't tell them after a
single process has trained on with an optimizer that counts no steps."""


def follow_processes(accelerator: Any, steps: int, log: Callable[[str], None]) -> None:
    """Move each prepared scheduler that was saved after some steps to the same step of this run.

    Raises:
        QuorateError: If the checkpoint has also replaced a scheduler's length, which was that for the other number.
    """
    for prepared in list_prepared_schedulers(accelerator):
        if not getattr(prepared, "step_with_optimizer", False) or prepared.split_batches:
            continue
        scheduler = prepared.scheduler
        calls = getattr(scheduler, _CALLS, getattr(scheduler, "last_epoch", 0) / steps)
        before = round(calls)
        now = accelerator.num_processes
        if before in (0, now) or abs(calls - before) > _SKIPPED_SHARE * before:
            continue
        change = f"the scheduler was saved with {before} calls in each step, but Accelerate now makes {now}"
        if not isinstance(scheduler, LambdaLR):
            raise QuorateError(
                f"{change}, one for each process, so the schedule of this `{type(scheduler).__name__}` would be wrong",
                f"resume with {before} process{'es' * (before > 1)}; or leave the scheduler out of `prepare`, pass it"
                " to `accelerator.register_for_checkpointing`, and don't multiply its length",
            )
        scheduler.last_epoch = round(scheduler.last_epoch * now / before)
        setattr(scheduler, _CALLS, now)
        factors = [each(scheduler.last_epoch) for each in scheduler.lr_lambdas]
        for group, base, factor in zip(scheduler.optimizer.param_groups, scheduler.base_lrs, factors, strict=True):
            group["lr"] = base * factor
        log(f"{change}, so its count is now {scheduler.last_epoch}; its length must be multiplied by {now}")


@contextmanager
def follow_without_clock(accelerator: Any, optimizer: Any) -> Iterator[None]:
    """Do the same for a loop that runs as it is, now and after each `accelerator.load_state` within the context."""
    prepared = list_prepared_schedulers(accelerator)
    if not prepared:
        yield
        return
    first = optimizer[0] if isinstance(optimizer, Sequence) else optimizer
    load_state = accelerator.load_state

    def follow() -> None:
        clock = Clock()
        clock.restore(dict(first.param_groups[0]), first)  # a copy, so that the next checkpoint keeps the clock
        if clock.was_loaded and clock.time:
            follow_processes(accelerator, clock.time, print_event)

    @wraps(load_state)
    def load_and_follow(*args: Any, **kwargs: Any) -> Any:
        for each in prepared:
            vars(each.scheduler).pop(_CALLS, None)  # a checkpoint without it would leave it in place
        result = load_state(*args, **kwargs)
        follow()
        return result

    follow()
    with replace_attributes(accelerator, load_state=load_and_follow):
        yield

"""Tells a run that has ended far before its `steps` from one that its parties have stopped together."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from quorate.loops.federation.setup import Settings
from quorate.programs.common.status import describe_work
from quorate.programs.rounds.member import Member
from quorate.programs.rounds.messages import Update
from quorate.programs.rounds.record import Record
from quorate.programs.rounds.worker import is_near_end

EXIT_STATUS = 3
"""That of a server whose run has ended like that."""
_WITH_SAMPLES = (
    "If each worker has its own data, give `samples=len(dataset)` to `quorate.distributed` on all of them, and iterate"
    " over `quorate.split_work(loader)`, so that all loops have the same length; otherwise make `steps` the length of"
    " the loop"
)
_WITH_SPLIT_WORK = (
    "Iterate over `quorate.split_work(loader)` at all parties, so that all loops have the same length, and leave out"
    " `steps`"
)
_SAME_LOOPS = (
    "Make `steps` the length of the loop, or leave it out; to stop early, leave the loop right after"
    " `quorate.pool_metrics`"
)


def name_remedy(has_samples: bool, has_clock: bool) -> str:
    """Return what to type if a worker's loop ends long before the run."""
    if not has_samples:
        return _WITH_SAMPLES
    return _SAME_LOOPS if has_clock else _WITH_SPLIT_WORK


def describe_early_end(
    settings: Settings, record: Record, step: int, members: Mapping[int, Member], present: Collection[int]
) -> str:
    """Return how far a run has come whose last round has a step, and the remedy; "" if it has not ended too early.

    Args:
        members: All workers that have connected to this server; `present` has those that still are.
    """
    done = max(step, record.scripts.clock, *(each.position for each in members.values()))
    if settings.steps is None or is_near_end(done, settings.steps, record.pace):
        return ""
    if present and all(members[each].has_finished for each in present):
        last = max((members[each] for each in present), key=lambda each: (each.position, each.has_ended_at_validation))
        if last.has_ended_at_validation:
            return ""
    position = f"{step} of its {settings.steps} steps"
    if record.scripts.clock:
        position = describe_work(done, settings.steps)
    remedy = f"To continue it, start the server with `--steps {settings.steps}`, and start the workers again"
    if any(each.has_finished for each in members.values()):
        remedy = name_remedy(settings.own_data, record.scripts.clock > 0)
    return f"the run has ended after only {position}. {remedy}"


def describe_cut_loops(settings: Settings, present: Collection[Member]) -> str:
    """Return the remedy if a run of unknown length ends for want of parties whose loops were shorter; otherwise ""."""
    finished = sum(each.has_finished for each in present)
    if settings.steps is not None or not 0 < finished < len(present):
        return ""
    return f"the loops of {len(present) - finished} parties had steps left. {_WITH_SPLIT_WORK}"


def _describe_position(settings: Settings, step: int, clock: int) -> str:
    """Return where a worker's loop has ended."""
    if clock:
        return f"step {step} ({describe_work(clock, settings.steps)})"
    return f"step {step}" if settings.steps is None else f"step {step} of {settings.steps}"


def describe_departure(settings: Settings, step: int, clock: int) -> str:
    """Return the line for a worker whose loop ends before the run; it can't know whether others have steps left."""
    text = f"this worker has left at {_describe_position(settings, step, clock)}, with the model of that step. The run "
    if settings.secure_aggregation:
        text += "ends there, too, unless three other workers have steps left, which a masked sum needs"
    else:
        text += "goes on only if other workers have steps left"
    return f"{text}. {name_remedy(settings.own_data, clock > 0)}"


def describe_finished_worker(settings: Settings, name: str, update: Update) -> str:
    """Return the same for the server's log, given the worker's last update."""
    clock = 0 if update.schedule is None else update.schedule.clock
    position = _describe_position(settings, update.step, clock)
    return f"the loop of `{name}` has ended at {position}. {name_remedy(settings.own_data, clock > 0)}"

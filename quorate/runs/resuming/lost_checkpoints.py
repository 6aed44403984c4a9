"""Handles checkpoints whose files are partly missing here: they are on other machines, or were never written.

The files of one machine are enough if the whole state of a program is equal on all ranks, or if its ranks only average
their models: a lost rank then continues as a copy of a surviving one. A server with replicas needs no file at all.
"""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path

from quorate.core import checkpoint, state_names
from quorate.core.errors import RunError
from quorate.core.files import quote_path
from quorate.core.log import print_event
from quorate.core.program_traits import get_traits
from quorate.core.torchrun import ON_CLUSTER, under_torchrun
from quorate.engines.trace import reassign_trace_state
from quorate.runs.lost_servers import select_spared, write_empty_checkpoint
from quorate.runs.recipe.recipe import Recipe


def last_complete_step(files: Collection[tuple[int, int]], writers: int) -> int | None:
    """Return the last step for which all writing ranks have a checkpoint file; None if there is none.

    Args:
        files: (step, writer) of each file.
    """
    steps = [step for step, writer in files if writer == 0]
    return max((step for step in steps if all((step, each) in files for each in range(writers))), default=None)


def lost_writers(files: Collection[tuple[int, int]], writers: int) -> list[int]:
    """Return the ranks that have no checkpoint file at all; [] if a checkpoint is complete or there are no files."""
    if not files or last_complete_step(files, writers) is not None:
        return []
    return sorted(set(range(writers)) - {writer for _, writer in files})


def _can_replace_ranks(recipe: Recipe) -> bool:
    """Return whether a program stays correct if a rank continues with a copy of another's own state."""
    traits = get_traits(recipe.program)
    return traits.resumable_in_loop and not traits.chooses_strategy


def replace_lost(where: Path, recipe: Recipe, size: int, lost: Collection[int]) -> None:
    """Recreate the checkpoint files of lost ranks from those of a surviving rank, and say what is reset.

    A run that may have ended while it wrote its first checkpoint starts again, unless it can continue.

    Raises:
        RunError: if the lost ranks had state that can't be reset.
    """
    folder = where / "checkpoints"
    files = checkpoint.files(folder, size)
    saved = checkpoint.available(folder, size)
    plan = recipe.plan(size)
    alike = plan.workload == "replicated" and plan.trainers == size and not plan.fixed_size
    own = sorted({name for tree in (saved.own.values() if saved else ()) for name in tree})
    is_first = len({step for step, _ in files}) == 1
    resets = _can_replace_ranks(recipe) and (under_torchrun() or not is_first)
    ranks = ", ".join(map(str, sorted(lost)))
    if saved is not None and select_spared(plan, lost) == set(lost):
        for rank in lost:
            write_empty_checkpoint(folder, saved.step, rank, size)
        print_event(
            f"step {saved.step}: no machine has the checkpoint of rank {ranks}, which gets its state from the replicas"
        )
        return
    if saved is None or not alike or (own and not resets):
        if not is_first:
            raise missing_checkpoints_error(where, lost, own if alike else [])
        print_event(f"the run starts from the beginning, since its first checkpoint lacks the state of rank {ranks}")
        return
    present = min(writer for step, writer in files if step == saved.step)
    state = state_names.new_worker_state(saved.own.get(present, {}))
    for rank in lost:
        facts = {**saved.facts[0], "trace": reassign_trace_state(saved.facts[0]["trace"], present, rank)}
        checkpoint.write(folder, saved.step, rank, size, saved.shared, {rank: state}, facts)
    if own:
        print_event(
            f"step {saved.step}: no machine has the checkpoint of rank {ranks}, which continues as a copy of rank"
            f" {present}; only its own {', '.join(f'`{name}`' for name in own)} is lost"
        )


def missing_checkpoints_error(where: Path, lost: Collection[int], state: Collection[str] = ()) -> RunError:
    """Return the error of a run that can't continue without the checkpoints of some ranks.

    Args:
        state: names of the state that only these ranks hold, as far as known.
    """
    one, held = len(lost) == 1, f" with their own {', '.join(f'`{name}`' for name in state)}" if state else ""
    return RunError(
        f"`{where}` lacks the checkpoints of rank{'' if one else 's'} {', '.join(map(str, sorted(lost)))}{held}, which"
        f" {'has' if one else 'have'} run on another machine, or {'was' if one else 'were'} lost early",
        f"resume on all machines of the run: {ON_CLUSTER} -m quorate resume {quote_path(where)}",
    )

"""Handles checkpoints whose files are partly missing here: they are on other machines, or were never written.

If the whole state of a program is equal on all ranks, the files of one machine are enough.
"""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path

from quorate.core import checkpoint
from quorate.core.errors import RunError
from quorate.core.files import quote_path
from quorate.core.torchrun import ON_CLUSTER
from quorate.engines.trace import reassign_trace_state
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


def replace_lost(where: Path, recipe: Recipe, size: int, lost: Collection[int]) -> None:
    """Recreate the checkpoint files of lost ranks from a surviving rank that has the same state.

    Nothing is written if the ranks were lost so early that the run can just as well start again.

    Raises:
        RunError: if the lost ranks had state of their own.
    """
    folder = where / "checkpoints"
    files = checkpoint.files(folder, size)
    saved, plan = checkpoint.available(folder, size), recipe.plan(size)
    alike = plan.workload == "replicated" and plan.trainers == size and not plan.fixed_size
    if saved is not None and alike and not any(saved.own.values()):
        present, facts = min(held[1] for held in files if held[0] == saved.step), saved.facts[0]
        for rank in lost:
            trace = reassign_trace_state(facts["trace"], present, rank)
            checkpoint.write(folder, saved.step, rank, size, saved.shared, {rank: {}}, {**facts, "trace": trace})
    elif len({step for step, _ in files}) > 1:
        own = sorted({name for tree in (saved.own.values() if saved else ()) for name in tree})
        raise missing_checkpoints_error(where, lost, own if alike else [])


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

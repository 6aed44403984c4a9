"""What a run does when it loses a server whose state has a replica: it says so, and keeps its checkpoints complete."""

from __future__ import annotations

from collections.abc import Callable, Collection
from pathlib import Path

from quorate.core import checkpoint
from quorate.core.files import to_json
from quorate.core.jsonl import append_line
from quorate.engines.trace import Trace
from quorate.programs import Plan


def describe_lost_server(plan: Plan, rank: int, lost: Collection[int]) -> str:
    """Return a sentence that names a lost server, and those that now have the only copies of what it held."""
    partners = sorted({each for group in plan.replica_groups if rank in group for each in group} - {rank})
    text = f"the server of rank {rank} is lost"
    if any(each in lost for each in partners):
        return f"{text}, and with it the last copy of a range of the parameters"
    holders = " and ".join(f"rank {each}" for each in partners)
    return f"{text}; the run continues with the copies on {holders}"


def select_spared(plan: Plan, failed: Collection[int]) -> frozenset[int]:
    """Return the failed ranks that a checkpoint can do without; none if all copies of some state are lost."""
    lost = plan.replicated_ranks.intersection(failed)
    if any(lost.issuperset(group) for group in plan.replica_groups):
        return frozenset()
    return lost


def write_empty_checkpoint(
    folder: Path, step: int, rank: int, size: int, complete: Callable[[int], int] | None = None
) -> None:
    """Write a lost server's file of a checkpoint, without state; see `quorate.core.checkpoint.write`.

    The other servers' files have that state, and the program copies it when the run is resumed.
    """
    facts = {"trace": Trace(size).state(), "wall_seconds": 0.0, "interval": []}
    checkpoint.write(folder, step, rank, size, {}, {}, facts, complete=complete)


class LostServers:
    """Keeps track of the lost servers, on rank 0 of real processes.

    Args:
        where: the run's folder.
        make_announcer: returns a rank's argument `complete` of `quorate.core.checkpoint.write`.
    """

    def __init__(
        self,
        where: Path,
        plan: Plan,
        size: int,
        log: Callable[[str], None],
        make_announcer: Callable[[int], Callable[[int], int]],
    ) -> None:
        self._where = where
        self._plan = plan
        self._size = size
        self._log = log
        self._make_announcer = make_announcer
        self._lost = set[int]()

    def note(self, failed: Collection[int], step: int, now: float) -> None:
        """Log the servers among some failed ranks, each once, and record them in `events.jsonl`."""
        for rank in sorted(self._plan.replicated_ranks.intersection(failed) - self._lost):
            self._lost.add(rank)
            event = {"step": step, "clock": now, "left": [f"rank {rank}"], "joined": []}
            append_line(self._where / "events.jsonl", to_json(event))
            self._log(f"step {step}: {describe_lost_server(self._plan, rank, self._lost)}")
            self.complete_checkpoints()

    def complete_checkpoints(self) -> None:
        """Write an empty file for each lost server, wherever a checkpoint of rank 0 lacks one."""
        folder = self._where / "checkpoints"
        for rank in select_spared(self._plan, self._lost):
            written = checkpoint.list_writer_steps(folder, rank, self._size)
            announce = self._make_announcer(rank)
            for step in checkpoint.list_writer_steps(folder, 0, self._size):
                if step > max(written, default=0):
                    write_empty_checkpoint(folder, step, rank, self._size, announce)

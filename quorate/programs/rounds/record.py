"""What a server tells those who store and show its run."""

from __future__ import annotations

from collections.abc import Mapping
from math import ceil
from types import MappingProxyType
from typing import Any, Literal, NamedTuple, Protocol

from pydantic import BaseModel, field_validator

from quorate.core.trees import Tree
from quorate.programs.rounds.messages import Counts, Pace
from quorate.programs.rounds.scripts import Scripts

ProblemKind = Literal["fault", "stalled", "lost", "excluded", "differs"]
"""A worker has sent wrong numbers, makes no steps, has steps that the run lacks, cheats, or has another optimizer."""


class Record(BaseModel):
    """The state of a run besides its tensors.

    Args:
        training: A random number that tells this training's models from those of others.
        version: The number of rounds done.
        generation: How often an operator has taken the run back to an earlier model.
        returned_to: The step of the last such model.
        workers: The numbers of those that were connected at the end of the last round.
        suspects: Those that have evaded an audit, and `excluded` those that have failed one.
        warms_up: Whether newcomers shorten their first steps; a run of an earlier release keeps its results.
        passes: Not used; the records of 0.9 have it.
        sums: See `State`.
        early_end: If the run is over long before its length, how far it has come, and the remedy.
    """

    training: int
    version: int
    step: int
    pace: Pace
    generation: int = 0
    returned_to: int | None = None
    is_over: bool = False
    workers: list[int] = []
    scripts: Scripts = Scripts()
    suspects: list[int] = []
    excluded: list[int] = []
    warms_up: bool = False
    counts: Counts = {}
    passes: float = 0.0
    early_end: str = ""
    sums: int = 0

    @field_validator("pace", mode="before")
    @classmethod
    def _read_earlier_pace(cls, pace: Any) -> Any:
        """Read a pace that 0.7 to 0.9 have stored, with keys that nothing needs."""
        if not isinstance(pace, dict):
            return pace
        if pace.get("parts", 1) != 1:  # its factors were those of a part of the batch
            pace = pace | {"boost": 1.0, "stretch": 1.0}
        return {name: value for name, value in pace.items() if name not in ("worth", "parts", "divided_gain")}

    def forecast_steps(self, length: int | None) -> int | None:
        """Return the steps after which a run of a length ends; with `split_work`, that is a length of its clock."""
        if length is None or not self.scripts.clock:
            return length
        if self.is_over:
            return self.step
        return self.step + ceil(max(0, length - self.scripts.clock) / self.pace.gain)


class Summary(NamedTuple):
    """What a round has done.

    Args:
        steps: For each worker in it, the steps that it has made since its last round.
        late: The workers that have no update in it, and have not reached it in time.
        values: Those of the `Round`.
    """

    steps: Mapping[int, int]
    late: list[int]
    values: Mapping[str, float] = MappingProxyType({})


class Observer(Protocol):
    """Learns what a server does, before any worker does."""

    def name(self, worker: int) -> str:
        """Return a worker's name for the log."""

    def log(self, text: str) -> None:
        """Show a line."""

    def note_waiting(self, text: str) -> None:
        """Learn why the run can't go on; this is called again and again."""

    def note_problem(self, worker: int, kind: ProblemKind, text: str) -> None:
        """Learn of a worker's problem; the text follows its name."""

    def note_recovery(self, worker: int) -> None:
        """Learn that a stalled worker makes steps again."""

    def note_values(self, values: Mapping[str, float]) -> None:
        """Learn the means of what scripts have logged after the last round, if no report has that."""

    def note_model(self, record: Record, state: Tree, summary: Summary | None) -> None:
        """Learn of a new model: after a round, or from a worker. Later rounds change the tensors and the record."""

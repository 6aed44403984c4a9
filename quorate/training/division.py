"""How a script's step can be divided among its processes, and how far a program wants it divided."""

from __future__ import annotations

from dataclasses import dataclass, field
from math import ceil
from typing import NamedTuple

_ROUNDING = 1e-6
_TIMED = 2  # divided steps before a plan


class Pieces(NamedTuple):
    """The pieces of one machine's step: its micro-batches, or the rows of a batch that may be cut.

    A worker that computes 1 / k of them has divided the step into k *parts*.

    Args:
        total: Their number; 1 if the step can't be divided.
        most: The most that a process computes.
        joined: The processes of a typical worker that average their gradients, and so have one batch together.
        micro_batches: The batches of a usual size that the step has.
        fixed_share: The share of the step's time that does not depend on the number of pieces.
    """

    total: int = 1
    most: int = 1
    joined: float = 1
    micro_batches: int = 1
    fixed_share: float = 0.0

    def count_own(self, parts: float) -> int:
        """Return the pieces of each process for at most a number of parts."""
        needed = ceil(self.total / (parts * self.joined) - _ROUNDING)
        return min(self.most, max(1, needed))

    def find_time_share(self, parts: float) -> float:
        """Return the time of a worker's part, relative to that of the whole step."""
        return self.fixed_share + (1 - self.fixed_share) * self.count_own(parts) / self.total


@dataclass
class Division:
    """What a script's loop and its program tell each other. All optimizers of a script have the same object."""

    setting: bool = False
    """Whether the user allows a division."""
    may_cut: bool = False
    """Whether a batch may be cut into its rows."""
    is_given: bool = False
    """Whether the script has divided its batch among its processes by itself."""
    is_doubted: bool = False
    """Whether any process `has_doubt`; the transport sets it on all of them in the same step."""
    node_size: float = 1
    """The processes of a typical worker that could average their gradients; the transport sets it."""
    is_alone: bool = False
    """Whether each worker makes the present step alone; the transport follows `gains_nothing` between two steps."""

    # The script's loop sets these:
    pieces: Pieces = field(default_factory=Pieces)
    is_in_pass: bool = False
    is_observing: bool = False
    """Whether it makes whole steps to find `pieces`."""
    has_micro_batches: bool = False
    """Whether one of these steps has had several."""
    divided_steps: int = 0
    """The steps that it has divided since then."""
    whole_seconds: float = 0.0
    """The time that a whole step would take this process, by the divided ones; 0 if it is unknown."""
    seconds_without_warm_up: float = 0.0
    """The time that the first step would take at the speed of its later micro-batches; 0 if it has only one."""
    has_doubt: bool = False
    """Whether this process wants the workers to compare a divided step again."""

    # The program sets these:
    parts: float = 0.0
    """Those of the next steps, which are 1 in a stream; 0 until it has chosen, while they are divided exactly."""
    is_exact: bool = False
    """Whether the processes together compute exactly one machine's batch, and average their gradients."""
    gains_nothing: bool = False
    """Whether the exchange would take longer than it saves, so that each worker should make the whole step alone."""
    seat: tuple[int, int] | None = None
    """This process's number among those that do so, and their number, if these may change."""
    agreed: Pieces = field(default_factory=Pieces)
    """The `pieces` of all workers, as they were at the program's last check."""

    @property
    def is_allowed(self) -> bool:
        """Whether a step may be, or is, divided."""
        return self.setting or self.is_given

    @property
    def may_have_pieces(self) -> bool:
        """Whether the workers can divide the step, or that is likely already before its observation has ended."""
        if self.is_observing:
            return self.has_micro_batches or self.may_cut
        return self.pieces.total > 1 and not self.is_given

    @property
    def needs_steps(self) -> bool:
        """Whether further steps will show `pieces`, or their time."""
        return self.is_in_pass and (self.is_observing or (self.pieces.total > 1 and self.divided_steps < _TIMED))

    @property
    def gives_one_machine_step(self) -> bool:
        """Whether the mean of the processes' gradients is one machine's, so that nothing may change its step."""
        return (self.is_exact or not self.parts) and (self.is_observing or self.pieces.total > 1)

    @property
    def joins_node(self) -> bool:
        """Whether the processes of a node average their gradients, and not their steps."""
        return self.node_size > 1 and (self.is_observing or self.pieces.joined > 1)

"""Engines run programs: each gives them a `Node`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Protocol

from quorate.core.errors import QuorateError, RunError

if TYPE_CHECKING:  # torch, which a machine that is only asked whether it can be reached does without
    from quorate.core.trees import Tree


class Recorder(Protocol):
    """Records a run's steps, and restores its state when it is resumed."""

    def restore(self, rank: int, shared: Tree, own: Tree) -> tuple[int, Tree, Tree]:
        """Return the steps done and a rank's state: the given one, or a checkpoint's."""

    def should_checkpoint(self, step: int) -> bool:
        """Return whether a checkpoint is taken at a step."""

    def evaluates(self, step: int) -> bool:
        """Return whether the parameters are evaluated at a step."""

    def commit(
        self,
        rank: int,
        step: int,
        now: float,
        loss: float,
        shared: Tree,
        own: Tree,
        metrics: Mapping[str, float] | None = None,
    ) -> None:
        """Record a rank's step; see `Node.commit`."""

    def leave(self, rank: int, now: float) -> None:
        """Record that a rank has left the run."""


class NullRecorder:
    """Records nothing, and starts from the beginning."""

    def restore(self, rank: int, shared: Tree, own: Tree) -> tuple[int, Tree, Tree]:
        """Return step 0 and the given states unchanged, as there is no checkpoint."""
        return 0, shared, own

    def should_checkpoint(self, step: int) -> bool:
        return False

    def evaluates(self, step: int) -> bool:
        """Return False: the model is not evaluated at any step."""
        return False

    def commit(
        self,
        rank: int,
        step: int,
        now: float,
        loss: float,
        shared: Tree,
        own: Tree,
        metrics: Mapping[str, float] | None = None,
    ) -> None:
        """Ignore a finished step."""

    def leave(self, rank: int, now: float) -> None:
        """Ignore a worker's departure."""


class PeerError(RunError):
    """Another rank is late or has failed; this rank is correct."""


def describe_wait(seconds: float) -> str:
    """Return "after N s" for how long a call waited before it failed, or "at once" for under 0.1 s."""
    return f"after {seconds:.1f} s" if seconds >= 0.1 else "at once"


def make_stop_error(rank: int, step: int, error: QuorateError) -> RunError:
    """Wrap an error in a `RunError` that names the rank and the step (counted from 1) at which the run stopped."""
    located = RunError(f"rank {rank}, step {step}: {error.problem}", error.hint)
    located.__cause__ = error
    return located

"""Synchronisation periods: after which local steps the workers synchronise.

A fixed period is a function in a file of its name, `(step, *, ...) -> bool`, where step is the number of steps done. An
adaptive period is a frozen dataclass in such a file, a `StatefulPeriod`. It updates its state from statistics of each
synchronisation; the program holds this state, equal on all workers, so that checkpoints contain it. Programs use both
kinds through `stateful`. If a `StatefulPeriod` has required settings, its module also holds `EXAMPLES`, for the laws.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from math import nan
from typing import ClassVar, Literal, Protocol, runtime_checkable

from quorate.core.trees import Tree, leaf

Rule = Callable[[int], bool]

Need = Literal["variance", "control"]
"""The measurements that a `StatefulPeriod` can request; see `Statistics`."""


@dataclass(frozen=True)
class Statistics:
    """Measurements at a synchronisation, bitwise equal on all workers.

    Args:
        step: number of completed steps, from 1.
        steps: total number of steps of the run.
        learning_rate: the learning rate of the last step.
        variance: the weighted mean over workers of |w_i - mean|^2, before they were averaged. Need: `variance`.
        lipschitz: rho, the Lipschitz estimate of the loss: |F_i(w_i) - F_i(mean)| / |w_i - mean|. Need: `control`.
        smoothness: beta, the smoothness estimate of the loss: |grad F_i(w_i) - grad F_i(mean)| / |w_i - mean|. Need:
            `control`.
        divergence: delta, the divergence of the gradients: |grad F_i(mean) - mean of these|. Need: `control`. All three
            are weighted means over workers.
        step_seconds: duration of one local step on the slowest worker. Need: `control`.
        sync_seconds: duration of this synchronisation, including the measurements but not the wait for the slowest
            worker. Need: `control`.
        sync_bytes: bytes that one worker sends in a synchronisation, including the measurements. Need: `control`.
    """

    step: int
    steps: int
    learning_rate: float
    variance: float = nan
    lipschitz: float = nan
    smoothness: float = nan
    divergence: float = nan
    step_seconds: float = nan
    sync_seconds: float = nan
    sync_bytes: float = nan


@runtime_checkable
class StatefulPeriod(Protocol):
    """An adaptive synchronisation period; its state is a tree of scalar tensors."""

    needs: ClassVar[frozenset[Need]]

    def init(self) -> Tree:
        """Return the state before the first step."""

    def due(self, state: Tree, step: int) -> bool:
        """Return whether to synchronise when `step` steps are done."""

    def next(self, state: Tree, statistics: Statistics) -> Tree:
        """Return the state after a synchronisation; the given one is not written to."""

    def over(self, state: Tree) -> bool:
        """Return whether the run should end before its last step."""

    def metrics(self, state: Tree) -> Mapping[str, float]:
        """Return the values of the state that the run records."""


type Period = Rule | StatefulPeriod


@dataclass(frozen=True)
class FixedPeriod:
    """A fixed period with the interface of a `StatefulPeriod`."""

    rule: Rule
    needs: ClassVar[frozenset[Need]] = frozenset()

    def init(self) -> Tree:
        """Return an empty state, because a fixed period needs none."""
        return {}

    def due(self, state: Tree, step: int) -> bool:
        """Return whether the fixed rule calls for a synchronisation after `step` steps."""
        return self.rule(step)

    def next(self, state: Tree, statistics: Statistics) -> Tree:
        """Return the state unchanged after a synchronisation."""
        return state

    def over(self, state: Tree) -> bool:
        """Return False, because a fixed period never ends a run early."""
        return False

    def metrics(self, state: Tree) -> Mapping[str, float]:
        """Return an empty mapping, because a fixed period has no values to record."""
        return {}


def stateful(period: Period) -> StatefulPeriod:
    """Return a period as a `StatefulPeriod`, wrapping a fixed rule if necessary."""
    return period if isinstance(period, StatefulPeriod) else FixedPeriod(period)


def scalar(state: Tree, name: str) -> float:
    """Return the named scalar tensor of a state as a float."""
    return float(leaf(state, name))

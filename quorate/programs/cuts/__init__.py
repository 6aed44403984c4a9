"""Cuts: functions that decide how many consecutive units (layers) of a model each part of a pipeline gets.

A cut is a function in a file of its name, `(units, holders, *, ...) -> numbers of units`. If it has an argument
`machines`, a recipe's cut gets those of its [cluster]; see `Machines`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf
from typing import NamedTuple, Protocol

from quorate.core.errors import RecipeError


class TooLargeError(RecipeError):
    """A model does not fit into the memory of the machines."""


class UnitCosts(NamedTuple):
    """The compute, memory and communication costs of one unit (layer) of a model.

    Args:
        work: multiplications for one sample, in a forward pass.
        parameters: number of trained parameters.
        sends: bytes of its output for one sample.
        keeps: bytes of activations for one sample that its backward pass needs.
    """

    name: str
    work: float
    parameters: int
    sends: float
    keeps: float = 0.0


class Machine(NamedTuple):
    """The machine that holds a stage; for a replicated pipeline, the worst value among that stage's machines.

    Args:
        seconds: the time to train the whole model on one sample.
        rate: bytes per second that it can send, and receive.
        memory: its memory in bytes.
        state: bytes that a parameter takes: itself, its gradient, and the optimizer's state.
        held: samples whose activations it has in memory at once, in each of its parts.
    """

    seconds: float = 1.0
    rate: float = inf
    memory: float = inf
    state: float = 8.0
    held: float = 1.0


class Pipeline(NamedTuple):
    """The machines and the number of micro-batches of a pipeline, which a cut may take into account.

    Args:
        machines: the machine of each stage.
        micro_batches: number of micro-batches per step.
    """

    machines: tuple[Machine, ...]
    micro_batches: int


Machines = Callable[[int], Pipeline]
"""A function that returns the `Pipeline` of a run with the given number of stages."""


class Cut(Protocol):
    """Divides units among the parts of a pipeline."""

    def __call__(self, units: Sequence[UnitCosts], holders: Sequence[int], /) -> Sequence[int]:
        """Return the number of units of each part, at least 1.

        Args:
            holders: the stage of the mesh that holds each part, in the model's order.

        Raises:
            RecipeError: if there are fewer units than parts.
        """


def require_enough(units: Sequence[UnitCosts], parts: int) -> None:
    """Raise if the model has fewer units than the pipeline has parts.

    Raises:
        RecipeError: naming both numbers.
    """
    if len(units) < parts:
        names = ", ".join(unit.name for unit in units[:8])
        raise RecipeError(
            f"the model has {len(units)} units ({names}), which can't be divided into {parts} parts",
            f"stage = {len(units)} in [mesh], or a model of more layers",
        )

"""A pass of a micro-batch through one part of a model, labelled so that engines can record it in the trace."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, slots=True)
class PipelinePass[T]:
    """A function for `Node.compute`, labelled with the pipeline pass that it performs.

    Args:
        kind: the kind of pass, named as in the actions of pipeline schedules.
        part: index of the model part, from 0.
        micro_batch: index of the micro-batch within its step, from 0.
    """

    function: Callable[..., T]
    kind: str
    part: int
    micro_batch: int

    def __call__(self, *args: Any) -> T:
        """Call the function."""
        return self.function(*args)

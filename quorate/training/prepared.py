"""The interface through which runs use a task that is prepared for workers, whatever its workload."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Literal, Protocol

import torch
from torch import Tensor

from quorate.core.prng import Rand


class PreparedTask(Protocol):
    """A task prepared for n workers; `quorate.training.training.Training` implements it for replicated models.

    Only one thread may use it at a time: computations share a module and torch's random state.
    """

    task: Any
    size: int
    rand: Rand
    weights: Sequence[float] | None
    layout: Any

    @property
    def measured_jointly(self) -> bool:
        """Whether the workers evaluate the model together, and commit the metrics."""

    @property
    def ranks_overlap(self) -> bool:
        """Whether some workers begin a step before others have finished the previous one.

        In that case, each worker counts its own bytes.
        """

    def move_to(self, device: torch.device | str, *, model_only: bool = False) -> None:
        """Compute on a GPU from now on; with `model_only`, the parameters that programs hold stay on the CPU."""

    def try_gradient(self, rank: int, step: int, batch: int | Literal["full"]) -> int:
        """Compute a rank's gradient of a step at the initial parameters, and return its number of samples."""

    def untrained_state(self, parameters: Any) -> dict[str, Tensor]:
        """Return the entries of the model's state dict that are not among the flat parameters, by name."""

    def evaluate(self, parameters: Any) -> dict[str, float]:
        """Return the metrics on the test data; raise a `TaskError` if one fails."""

    def measure(self, parameters: Any) -> tuple[dict[str, float], dict[str, str]]:
        """Return the test metrics by name, and the reason for each metric that failed."""

"""The data classes of a memory forecast, and its parts that don't depend on the model."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from math import ceil
from typing import Any, NamedTuple

from quorate.runs.recipe.recipe import Recipe
from quorate.tasks import Task

PYTHON, DATA, FROZEN, TRAINED = "Python and libraries", "data", "frozen weights", "trained parameters"
OPTIMIZER, CODEC, COPIES = "optimizer state", "codec state", "gradients and other copies"
CLIENTS, ACTIVATIONS, EVALUATION = "state of clients", "activations", "evaluation"

_TORCH, _TRANSFORMERS = 330e6, 420e6
"""Resident bytes of a run with a tiny model, with PyTorch for CPUs; and what `transformers` and `peft` add to it."""


class Estimate(NamedTuple):
    """The peak memory of a process.

    Args:
        parts: The bytes at the peak, by category.
        processes: The number of such processes in a run.
    """

    parts: Mapping[str, float]
    processes: int = 1

    @property
    def total(self) -> float:
        """All bytes."""
        return sum(self.parts.values())

    @property
    def tensors(self) -> float:
        """The bytes that training itself needs, without Python and the data; with a GPU, this is GPU memory."""
        return self.total - self.parts.get(PYTHON, 0.0) - self.parts.get(DATA, 0.0)


@dataclass(frozen=True)
class MemoryForecast:
    """The peak memory of a recipe's run.

    Args:
        simulation: The one process of a simulation.
        roles: The processes of a real run: "worker", or "server" and "client"; and "launcher", the process that starts
            them if they all run on one machine.
        assumptions: What was assumed, each as a clause.
        omissions: What is not counted, and why, each as a clause. If there are any, all figures are lower bounds.
    """

    simulation: Estimate
    roles: Mapping[str, Estimate]
    assumptions: tuple[str, ...] = ()
    omissions: tuple[str, ...] = ()

    @property
    def trainer(self) -> Estimate:
        """The estimate for the process that trains: a worker or a client."""
        return self.roles.get("client") or self.roles["worker"]

    @property
    def one_machine(self) -> Estimate:
        """The estimate for all real processes together on one machine."""
        names = dict.fromkeys(name for each in self.roles.values() for name in each.parts)
        return Estimate(
            {name: sum(each.processes * each.parts.get(name, 0.0) for each in self.roles.values()) for name in names}
        )

    def as_json(self) -> dict[str, Any]:
        """Return the forecast as `quorate check --json` prints it."""
        estimates = {"simulation": self.simulation, **self.roles, "one_machine": self.one_machine}
        found: dict[str, Any] = {
            name: {"bytes": round(each.total), "parts": {part: round(size) for part, size in each.parts.items()}}
            for name, each in estimates.items()
        }
        return found | {"assumptions": list(self.assumptions), "omissions": list(self.omissions)}


def count_fixed(task: Task) -> dict[str, float]:
    """Return the bytes that a process needs regardless of the model: Python with its libraries, and the data."""
    held = [each for each in (task.train, task.test, task.validation) if each is not None and each.in_memory]
    storages = [tensor.untyped_storage() for each in held for tensor in each._list_tensors() if not tensor.is_sparse]
    data = sum({each.data_ptr(): each.nbytes() for each in storages}.values())
    return {PYTHON: _TORCH + _TRANSFORMERS * (task.base_model is not None), DATA: data}


def count_samples(recipe: Recipe, task: Task, shards: int) -> int:
    """Return the number of samples in one forward pass of training, assuming `shards` shards of equal size."""
    batch, shard = recipe.tables["program"].get("batch", 32), ceil(len(task.train) / shards)
    return max(1, ceil((min(batch, shard) if isinstance(batch, int) else shard) / task.training.accumulate))

"""What a forecast of memory consists of, and its parts that don't depend on the model."""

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
        parts: The bytes at that moment, by what they hold.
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
        """The bytes that the training itself takes, without Python and the data. On a GPU, they are the GPU's."""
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
        """The process that trains: a worker or a client."""
        return self.roles.get("client") or self.roles["worker"]

    @property
    def one_machine(self) -> Estimate:
        """All real processes together."""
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
    """Return the bytes that a process holds whatever the model is."""
    held = [each for each in (task.train, task.test, task.validation) if each is not None and each.in_memory]
    storages = [tensor.untyped_storage() for each in held for tensor in (each.x, each.y) if not tensor.is_sparse]
    data = sum({each.data_ptr(): each.nbytes() for each in storages}.values())
    return {PYTHON: _TORCH + _TRANSFORMERS * (task.base_model is not None), DATA: data}


def count_samples(recipe: Recipe, task: Task, shards: int) -> int:
    """Return the number of samples in one forward pass of the training, if so many shards have the same size."""
    batch, shard = recipe.tables["program"].get("batch", 32), ceil(len(task.train) / shards)
    return max(1, ceil((min(batch, shard) if isinstance(batch, int) else shard) / task.training.accumulate))

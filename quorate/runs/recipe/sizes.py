"""Rejects numbers in a recipe that exceed their limits, before anything of that size is built."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from math import isfinite
from pathlib import Path
from typing import Any

from quorate.core import limits
from quorate.core.cluster import Cluster
from quorate.core.errors import RecipeError
from quorate.tasks import TaskProperties
from quorate.tasks.common.properties import find_properties
from quorate.training.model_size import require_room

_OF_SETTINGS = {
    "simulator.threads": limits.THREADS,
    "processes.threads": limits.THREADS,
    "processes.timeout": limits.TIMEOUT,
    "processes.patience": limits.TIMEOUT,
    "task.layers": limits.LAYERS,
    "schedule.parts": limits.LAYERS,
    "task.clusters": limits.FACTORS,
    "task.factors": limits.FACTORS,
    "aggregator.steps": limits.REPETITIONS,
    "algorithm.head_epochs": limits.REPETITIONS,
    "algorithm.personal_epochs": limits.REPETITIONS,
    "attack.evaluations": limits.REPETITIONS,
    "comparison.times": limits.REPETITIONS,
    "optimizer.ns_steps": limits.REPETITIONS,
    "program.micro_batches": limits.MICRO_BATCHES,
    "diloco.fragments": limits.REPETITIONS,
    "fed_buff.epochs": limits.REPETITIONS,
    "federated.epochs": limits.REPETITIONS,
    "volunteers.max_staleness": limits.REPETITIONS,
}
"""Limits by the name of a table or a component, and the key; see `_has_limits`."""
_FINITE = ("lr", "weight_decay", "momentum", "measured_factor", "sigma")
"""Keys for which infinity has no meaning."""


def require_workers(workers: int) -> None:
    """Refuse more workers than a run may have.

    Raises:
        RecipeError: with the limit.
    """
    if workers > limits.WORKERS:
        raise RecipeError(f"a run may have at most {limits.WORKERS:,} workers, got {workers:,}", "workers = 8")


def require_sizes(whole: Mapping[str, Any], folder: Path | None = None) -> None:
    """Refuse numbers in the tables of a recipe that are beyond their limits.

    Args:
        folder: the folder in which a user's task is looked up; None: it is not imported.

    Raises:
        RecipeError: naming the setting and its limit.
    """
    for kind, held in whole.items():
        for table in held if isinstance(held, list) else [held]:
            if not isinstance(table, Mapping) or not _has_limits(kind, str(table.get("name")), folder):
                continue
            for key, value in table.items():
                own = _OF_SETTINGS.get(f"{kind}.{key}") or _OF_SETTINGS.get(f"{table.get('name')}.{key}")
                numbers = [each for _, each in _list_numbers(key, value)]
                whole_numbers = (each for each in numbers if isinstance(each, int))
                number = value if own and isinstance(value, float) else max(whole_numbers, default=0)
                if number > (most := own or limits.WHOLE_NUMBER):
                    raise RecipeError(f"[{kind}] `{key}` may be {most:,} at most, got {number}", "write a smaller one")
                if key in _FINITE or kind == "attack":  # elsewhere, a huge number may stand for "no limit"
                    for each in numbers:
                        _require_float32(kind, key, each)


def _has_limits(kind: str, name: str, folder: Path | None) -> bool:
    """Return whether a component is built in, or a task that declares properties; others' keys may mean anything."""
    if ":" not in name:
        return True
    return kind == "task" and find_properties(name, folder) != TaskProperties()


def require_cluster(cluster: Cluster) -> None:
    """Reject cluster settings, in whichever unit they were written, that would overflow a simulation's clock.

    Raises:
        RecipeError: naming the setting and its limit.
    """
    for key, number in _list_numbers("", cluster.model_dump()):
        if key not in ("uplink", "downlink"):
            _require_float32("cluster", key, number)
        elif number < limits.SMALLEST_FLOAT:
            raise RecipeError(
                f"[cluster] `{key}` is too close to 0: the limit is {limits.SMALLEST_FLOAT:.2g}, got {number}",
                "write a larger one",
            )


def _require_float32(kind: str, key: str, number: float) -> None:
    """Reject a number outside the range of float32; infinity passes for settings where it can mean "no limit"."""
    is_finite = isinstance(number, int) or isfinite(number)
    if abs(number) > limits.LARGEST_FLOAT and (is_finite or key in _FINITE):
        raise RecipeError(
            f"[{kind}] `{key}` must be within ±{limits.LARGEST_FLOAT:.2g}, the range of float32, got {number}",
            "write a smaller one",
        )


def require_transformer(task: Mapping[str, Any], folder: Path | None = None) -> None:
    """Reject a task whose declared size is too large for this machine's memory, though each layer would fit.

    Args:
        folder: the folder in which a user's task is looked up; None: it is not imported.

    Raises:
        RecipeError: with the memory that it needs.
    """
    count_parameters = find_properties(task["name"], folder).count_parameters
    if count_parameters is not None:
        parameters = count_parameters(task)
        require_room(parameters, 4 * parameters)


def _list_numbers(key: str, value: Any) -> Iterator[tuple[str, float]]:
    """Yield all numbers in a value, each with its innermost key."""
    if isinstance(value, int | float):
        yield key, value
    elif isinstance(value, Mapping):
        for inner, each in value.items():
            yield from _list_numbers(inner, each)
    elif isinstance(value, list | tuple):
        for each in value:
            yield from _list_numbers(key, each)

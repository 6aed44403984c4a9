"""Refuses numbers in a recipe that are beyond the limits, before anything of their size is built."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from quorate.core import limits
from quorate.core.errors import RecipeError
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
    "diloco.fragments": limits.REPETITIONS,
    "fed_buff.epochs": limits.REPETITIONS,
    "federated.epochs": limits.REPETITIONS,
    "volunteers.max_staleness": limits.REPETITIONS,
}
"""Limits by the name of a table or a component, and the key; they don't apply to users' own components."""


def require_workers(workers: int) -> None:
    """Refuse more workers than a run may have.

    Raises:
        RecipeError: with the limit.
    """
    if workers > limits.WORKERS:
        raise RecipeError(f"a run may have {limits.WORKERS:,} workers, got {workers:,}", "workers = 8")


def require_sizes(whole: Mapping[str, Any]) -> None:
    """Refuse numbers in the tables of a recipe that are beyond their limits.

    Raises:
        RecipeError: naming the setting and its limit.
    """
    for kind, held in whole.items():
        for table in held if isinstance(held, list) else [held]:
            if not isinstance(table, Mapping) or ":" in str(table.get("name")):
                continue
            for key, value in table.items():
                own = _OF_SETTINGS.get(f"{kind}.{key}") or _OF_SETTINGS.get(f"{table.get('name')}.{key}")
                number = value if own and isinstance(value, float) else max(_whole_numbers(value), default=0)
                if number > (most := own or limits.WHOLE_NUMBER):
                    raise RecipeError(f"[{kind}] `{key}` may be {most:,} at most, got {number}", "write a smaller one")


def require_transformer(task: Mapping[str, Any]) -> None:
    """Refuse a ready task whose transformer can't be built on this machine, although each of its layers can.

    Raises:
        RecipeError: with the memory that it needs.
    """
    if task["name"] in ("tiny_gpt", "language_model") and task.get("model", "gpt") == "gpt":
        parameters = 12 * task["layers"] * task["width"] ** 2  # attention, and a hidden layer of 4 x width
        require_room(parameters, 4 * parameters)


def _whole_numbers(value: Any) -> Iterator[int]:
    if isinstance(value, int):
        yield value
    elif isinstance(value, list | tuple | Mapping):
        for each in value.values() if isinstance(value, Mapping) else value:
            yield from _whole_numbers(each)

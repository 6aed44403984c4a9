"""Lets the processes that hold the shards of one model decide alike.

Each runs `auto` with the same shard of the other workers. Their measurements differ a little, and so do the sizes of
their shards, but they pass through their script together. So they continue with the values of the first one.
"""

from __future__ import annotations

from dataclasses import astuple, is_dataclass
from typing import Any

from quorate.training.training import Training


def follow_first_shard[T](training: Training, value: T) -> T:
    """Return the first shard's number, or its dataclass of numbers, texts and tuples."""
    if training.script is None:
        return value
    if not is_dataclass(value) or isinstance(value, type):
        first: T = training.script.nodes.gather_shards(value)[0]
        return first
    fields: list[Any] = training.script.nodes.gather_shards(astuple(value))[0]
    return type(value)(*(tuple(each) if isinstance(each, list) else each for each in fields))


def gather_from_shards(training: Training, number: float) -> list[float]:
    """Return each shard's number; no shard continues before all have called this."""
    if training.script is None:
        return [number]
    return training.script.nodes.gather_shards(number)

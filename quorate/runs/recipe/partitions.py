"""Reads what a recipe's partition declares; see `quorate.tasks.partitions.divides`."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from quorate.core import registry


def divides_at_random(tables: Mapping[str, Any], folder: Path | None) -> bool:
    """Return whether the shards are random, so that samples may move between workers."""
    return _get_division(tables, folder) == "at_random"


def divides_by_owner(tables: Mapping[str, Any], folder: Path | None) -> bool:
    """Return whether all samples of an owner go to one worker."""
    return _get_division(tables, folder) == "by_owner"


def _get_division(tables: Mapping[str, Any], folder: Path | None) -> str | None:
    """Return the partition's declaration; None if it has none."""
    partition = registry.find("partition", tables["partition"]["name"], folder)
    return getattr(partition, "divides", None)

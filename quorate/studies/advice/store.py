"""The folder of learning curves that were simulated already, so that an interrupted search continues."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch

from quorate.core.errors import RunError
from quorate.core.files import to_json
from quorate.core.version import VERSION
from quorate.runs.recipe.recipe import Recipe
from quorate.studies.advice.trial import Curve, Point
from quorate.studies.part_store import PartStore
from quorate.training.training import Training

ADVICE = Path("advice")
"""Holds a folder for each recipe, cluster and version."""
_FILE, _FORMAT = "curves.jsonl", 1


class CurveStore:
    """Curves by the recipe that was simulated.

    Args:
        folder: is created with the first curve.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        try:
            self._store = PartStore(folder / _FILE, "key")
            self._curves = {key: _curve(line) for key, line in self._store.lines.items()}
        except (LookupError, TypeError, ValueError) as error:
            raise RunError(f"`{folder / _FILE}` is damaged: {error}", f"rm -r {folder}") from error

    @classmethod
    def of(cls, recipe: Recipe, training: Training, among: Path = ADVICE) -> CurveStore:
        """Return the store of a recipe with its cluster, for its data and code as they are now."""
        from quorate.runs.federation.agreement import fingerprints

        known = [
            _FORMAT,
            VERSION,
            torch.__version__,
            training.task.train.digest(),
            recipe.to_toml(),
            fingerprints(recipe),
        ]
        return cls(among / f"{recipe.name}-{_digest(known)}")

    def get(self, recipe: Recipe) -> Curve | None:
        """Return the longest curve of a recipe; None if there is none."""
        return self._curves.get(_digest(recipe.to_toml()))

    def add(self, recipe: Recipe, curve: Curve) -> None:
        """Keep a curve, in place of a shorter one."""
        key = _digest(recipe.to_toml())
        self._curves[key] = curve
        points = [[point.step, point.costs, dict(point.measures)] for point in curve.points]
        try:
            self._store.add({"key": key, "complete": curve.complete, "points": points})
        except OSError as error:
            raise RunError(f"can't write to `{self.folder}`: {error.strerror}", "start in a folder of yours") from error


def _curve(line: Mapping[str, Any]) -> Curve:
    points = [Point(int(step), dict(costs), dict(measures)) for step, costs, measures in line["points"]]
    return Curve(tuple(points), bool(line["complete"]))


def _digest(value: Any) -> str:
    return hashlib.sha256(to_json(value).encode()).hexdigest()[:16]

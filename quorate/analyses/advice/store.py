"""An on-disk cache of simulated learning curves, so that an interrupted search can resume."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from quorate.analyses.advice.trial import Curve, Point
from quorate.analyses.cache_key import CacheKey, compute_keys
from quorate.analyses.part_store import PartStore
from quorate.analyses.used_files import is_unchanged, record_files
from quorate.core.errors import RunError
from quorate.runs.recipe.recipe import Recipe
from quorate.training.training import Training

ADVICE = Path("advice")
"""Holds a folder for each cache key; see `quorate.analyses.cache_key`."""
_FILE = "curves.jsonl"


class CurveStore:
    """An on-disk cache of learning curves, keyed by the simulated recipe.

    Args:
        folder: the cache folder, created when the first curve is added.
        key: The cache key of the search.
        fresh: Whether to ignore the curves that are stored.

    Attributes:
        reused: The keys of the curves of earlier searches that were asked for, and not simulated again.
    """

    def __init__(self, folder: Path, key: CacheKey | None = None, fresh: bool = False) -> None:
        """Load the cached learning curves whose input files are unchanged; reuse none if `fresh`."""
        self.folder, self.key, self.reused = folder, key or CacheKey(""), set[str]()
        self._files: Mapping[str, str] = {}
        try:
            self._store = PartStore(folder / _FILE, "key")
            curves = {name: _parse_curve(line) for name, line in self._store.lines.items()}
        except (LookupError, TypeError, ValueError) as error:
            raise RunError(f"`{folder / _FILE}` is damaged: {error}", f"rm -r {folder}") from error
        self._earlier = {name for name in curves if not fresh and is_unchanged(self._store.lines[name].get("files"))}
        self._curves = {name: curves[name] for name in self._earlier}

    @classmethod
    def for_recipe(
        cls, recipe: Recipe, training: Training, among: Path = ADVICE, data: Path | None = None, fresh: bool = False
    ) -> CurveStore:
        """Open the store for a recipe and its cluster, keyed by the current data and code."""
        (key,) = compute_keys([recipe], data, "advice", task=training.task)
        return cls(among / f"{recipe.name}-{key.digest[:16]}", key, fresh)

    @contextmanager
    def record_files(self) -> Iterator[None]:
        """Record the files read within the context, so that a curve is reused only if they are unchanged."""
        with record_files(self.key.task, ignore=self.folder) as self._files:
            yield

    def get(self, recipe: Recipe) -> Curve | None:
        """Return the longest curve of a recipe; None if there is none."""
        key = _hash_recipe(recipe)
        self.reused |= {key} & self._earlier
        return self._curves.get(key)

    def add(self, recipe: Recipe, curve: Curve) -> None:
        """Store a recipe's curve, replacing any earlier, shorter one."""
        key = _hash_recipe(recipe)
        self._curves[key] = curve
        self._earlier.discard(key)
        self.reused.discard(key)
        points = [[point.step, point.costs, dict(point.measures)] for point in curve.points]
        try:
            self._store.add({"key": key, "complete": curve.complete, "points": points, "files": dict(self._files)})
        except OSError as error:
            raise RunError(
                f"can't write to `{self.folder}`: {error.strerror}", "run the command in a folder that you can write to"
            ) from error


def _parse_curve(line: Mapping[str, Any]) -> Curve:
    points = [Point(int(step), dict(costs), dict(measures)) for step, costs, measures in line["points"]]
    return Curve(tuple(points), bool(line["complete"]))


def _hash_recipe(recipe: Recipe) -> str:
    return hashlib.sha256(recipe.to_toml().encode()).hexdigest()[:16]

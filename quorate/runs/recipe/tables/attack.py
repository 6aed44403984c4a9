"""[attack] and [adversary]: which workers attack a training run, and how."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from quorate.attacks import Adversary, Attack
from quorate.core import registry
from quorate.core.errors import RecipeError
from quorate.exchange.aggregators import configured_f
from quorate.runs.recipe.builders import build_aggregator
from quorate.runs.recipe.recipe import Recipe


def attack(recipe: Recipe, table: Mapping[str, Any]) -> Adversary:
    """Build the `Adversary` from the tables [attack] and [adversary].

    Raises:
        RecipeError: if the settings contradict each other.
    """
    settings, folder = recipe.hostile, recipe.folder
    made: Attack = registry.build("attack", table, folder=folder)
    ranks = settings.ranks or ()
    tolerated = configured_f(build_aggregator(recipe.tables, folder))
    f = settings.f if settings.f is not None else len(ranks) or max(1, tolerated)
    if ranks and f != len(ranks):
        raise RecipeError(f"[adversary] has {len(ranks)} `ranks`, but f = {f}", f"f = {len(ranks)}")
    if ranks and settings.resample_each_step:
        raise RecipeError("[adversary] has `ranks`, which can't be drawn again in each step", "leave out `ranks`")
    return Adversary(made, recipe.rand, f, ranks, settings.resample_each_step, settings.start, settings.knowledge)

"""Has recipes take a few steps, whoever loads them."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any

from quorate.runs.recipe import recipe as recipes

LIMITS = {"steps": 4, "rounds": 2}
"""The largest values in [program]."""


def shorter(whole: Mapping[str, Any]) -> dict[str, Any]:
    """Return a recipe with few steps or rounds, which trains no models to compare with."""
    program = whole.get("program")
    if not isinstance(program, Mapping):
        return dict(whole)  # the mistake is the page's subject
    program = dict(program)
    if "rounds" in program:
        changes: dict[str, Any] = {
            "comparison": {"clients": 0},
            "federation": {**whole.get("federation", {}), "absence": 1.0},
        }
        if "epochs" in program:
            program["epochs"] = min(program["epochs"], 1)
    else:
        changes = {}
        if isinstance(program.pop("epochs", None), int):
            program["steps"] = LIMITS["steps"]
    for key, limit in LIMITS.items():
        if isinstance(program.get(key), int):
            program[key] = min(program[key], limit)
    return {**whole, **changes, "program": program}


def shorten_recipes() -> None:
    """Change how all modules that are imported already resolve recipes."""
    resolve = recipes.resolve

    def resolved(whole: Mapping[str, Any], *more: Any) -> recipes.Recipe:
        return resolve(shorter(whole), *more)

    for name, module in list(sys.modules.items()):
        if name.startswith("quorate.") and vars(module).get("resolve") is resolve:
            vars(module)["resolve"] = resolved

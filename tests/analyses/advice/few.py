"""A recipe that is trained in a second, and few strategies for it."""

from __future__ import annotations

from quorate.analyses.advice import search
from quorate.analyses.advice.strategies import list_strategies
from tests.commands import write_recipe

NAMES = ("the recipe as it is", "local_sgd, every 4 steps", "ad_psgd, ring", "pipeline of 4 stages", "parameter_server")
TARGET = "accuracy=0.8"


def few(monkeypatch, tmp_path, **changes):
    """Write the recipe, and let searches know only some strategies, in a folder of their own."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(search, "single_machine_strategy", lambda recipe: None)
    monkeypatch.setattr(
        search,
        "list_strategies",
        lambda recipe, leave_out: [each for each in list_strategies(recipe) if each.name in NAMES],
    )
    return write_recipe(tmp_path, {"workers": 4, **changes})

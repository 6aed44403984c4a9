"""The recipes of a queue's trainings: they are for all clients of the federation, however many these are."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from quorate.core import registry
from quorate.core.errors import RecipeError
from quorate.core.files import parsed_toml
from quorate.runs.federation.common_task import counting, is_settled
from quorate.runs.federation.handshake import require_federated
from quorate.runs.recipe import recipe as recipes
from quorate.runs.recipe.recipe import Recipe
from quorate.sites.queue.entries import read_recipe

_USUAL, _HOLDING = "key_holders", ("key_holders", "homomorphic")
"""The protocol that `secure_aggregation = true` means, and those in which some clients hold keys for all."""
_MOST_HOLDERS = 5  # if a recipe says nothing


def resolved(path: Path, name: str, clients: int) -> Recipe:
    """Return a training's recipe; a round is of all clients, if it doesn't say.

    Args:
        name: the training's.
        clients: the number of all that are invited; the last of them are the recipe's `auditors`, if it has any.

    Raises:
        QuorateError: if clients could not train by it.
    """
    whole = read_recipe(path)[1]
    if not isinstance(whole.get("program"), dict):
        raise RecipeError(f"`{path}` has no table [program]", 'write [program], and below it name = "federated"')
    program, privacy = dict(whole["program"]), whole.get("privacy")
    if isinstance(privacy, Mapping) and isinstance(privacy.get("auditors"), list):
        clients -= len(privacy["auditors"])
    whole["workers"] = max(1, clients)
    folder = path.parent.resolve()
    if "cohort" in registry.settings(registry.find("program", program.get("name"), folder)):
        program["cohort"] = min(registry.typed("`cohort`", int, program.get("cohort", clients)), clients)
    whole |= {"program": program}
    recipe = recipes.resolve(whole, name, folder)
    require_federated(recipe)
    if (held := _with_holders(recipe, least(path, recipe))) is not None:
        whole["privacy"] = {**whole["privacy"], "secure_aggregation": held}
        recipe = recipes.resolve(whole, name, folder)
    if not is_settled(recipe):
        counting(recipe, ())  # or say now that sites can't agree on their columns
    return recipe


def _with_holders(recipe: Recipe, needed: int) -> dict[str, Any] | None:
    """Return secure aggregation with so few key holders that a training begins without the others; None: it does.

    Args:
        needed: clients with which it begins.
    """
    protocol = recipe.privacy.secure_aggregation
    table = dict(protocol) if isinstance(protocol, Mapping) else {"name": _USUAL if protocol is True else protocol}
    if not protocol or table["name"] not in _HOLDING or table.get("holders") is not None:
        return None
    return None if needed >= min(_MOST_HOLDERS, recipe.workers) else {**table, "holders": needed}


def least(path: Path, recipe: Recipe) -> int:
    """Return how many clients a training needs: the cohort that its file says, or else what a round needs."""
    return max(least_for_round(recipe), int(read_recipe(path)[1].get("program", {}).get("cohort", 0)))


def least_for_round(recipe: Recipe) -> int:
    """Return how many clients a round needs."""
    privacy = recipe.privacy
    return max(int(recipe.program.keywords.get("quorum", 1)), privacy.min_clients if privacy.secure_aggregation else 1)


def with_cohort(recipe: Recipe, cohort: int) -> Recipe:
    """Return a recipe whose rounds are complete with so many replies."""
    whole = parsed_toml(recipe.to_toml())
    whole["program"]["cohort"] = cohort
    return recipes.resolve(whole, recipe.name, recipe.folder)


def id_of(name: str, digest: str, workers: int) -> str:
    """Return what identifies a training for its clients, also after a restart.

    Args:
        digest: of the recipe's file.
        workers: in the resolved recipe, of which they are a part.
    """
    return hashlib.sha256(f"{name}\n{digest}\n{workers}".encode()).hexdigest()[:16]

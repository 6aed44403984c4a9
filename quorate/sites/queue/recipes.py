"""Resolve the recipes in a queue, which apply to all clients of the federation, however many there are."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from quorate.core import registry
from quorate.core.errors import RecipeError
from quorate.core.files import parse_toml
from quorate.runs.federation.common_task import is_settled, make_counting_recipe
from quorate.runs.federation.handshake import require_federated
from quorate.runs.model.continuing import inherit_settings
from quorate.runs.recipe import recipe as recipes
from quorate.runs.recipe.private_defaults import with_private_defaults
from quorate.runs.recipe.recipe import Recipe
from quorate.sites.queue.entries import _pin_task_weights, read_recipe

_USUAL, _HOLDING = "key_holders", ("key_holders", "homomorphic")
"""The protocol that `secure_aggregation = true` means, and those in which some clients hold keys for all."""
_MOST_HOLDERS = 5  # if a recipe says nothing


def load_queued_recipe(path: Path, name: str, clients: int) -> Recipe:
    """Load a queued recipe for the federation's size; unless it sets `cohort`, a round uses all clients.

    Args:
        name: name of the training run.
        clients: number of invited clients; the last of them are the recipe's `auditors`, if it has any.

    Raises:
        QuorateError: if clients could not train with the recipe.
    """
    text, _ = read_recipe(path)
    whole = parse_toml(recipes.translate_old_keys(text, name))
    if not isinstance(whole.get("program"), dict):
        raise RecipeError(f"`{path}` has no table [program]", 'write [program], and below it name = "federated"')
    program, privacy = dict(whole["program"]), whole.get("privacy")
    if isinstance(privacy, Mapping) and isinstance(privacy.get("auditors"), list):
        clients -= len(privacy["auditors"])
    whole["workers"] = max(1, clients)
    folder = path.parent.resolve()
    if "cohort" in registry.settings(registry.find("program", program.get("name"), folder)):
        program["cohort"] = min(registry.convert_value("`cohort`", int, program.get("cohort", clients)), clients)
    whole |= {"program": program}
    _pin_task_weights(whole, folder, folder)
    recipe = recipes.resolve(whole, name, folder)
    require_federated(recipe)
    if (held := _limit_key_holders(recipe, min_clients_to_start(path, recipe))) is not None:
        whole["privacy"] = {**whole["privacy"], "secure_aggregation": held}
        recipe = recipes.resolve(whole, name, folder)
    recipe = with_private_defaults(recipe, min_clients_to_start(path, recipe))
    recipe = inherit_settings(recipe)  # so that sites see the encoding before they approve
    recipe._require_stored_encoding()
    if not is_settled(recipe):
        make_counting_recipe(recipe, ())  # or say now that sites can't agree on their columns
    return recipe


def _limit_key_holders(recipe: Recipe, needed: int) -> dict[str, Any] | None:
    """Return a `secure_aggregation` table limited to `needed` key holders; None if no limit is necessary.

    Args:
        needed: number of clients with which the training run may start.
    """
    protocol = recipe.privacy.secure_aggregation
    table = dict(protocol) if isinstance(protocol, Mapping) else {"name": _USUAL if protocol is True else protocol}
    if not protocol or table["name"] not in _HOLDING or table.get("holders") is not None:
        return None
    return None if needed >= min(_MOST_HOLDERS, recipe.workers) else {**table, "holders": needed}


def min_clients_to_start(path: Path, recipe: Recipe) -> int:
    """Return how many clients a training run needs: the `cohort` in its file, and at least what a round needs."""
    return max(min_clients_per_round(recipe), int(read_recipe(path)[1].get("program", {}).get("cohort", 0)))


def min_clients_per_round(recipe: Recipe) -> int:
    """Return how many clients a round needs."""
    privacy = recipe.privacy
    return max(int(recipe.program.keywords.get("quorum", 1)), privacy.min_clients if privacy.secure_aggregation else 1)


def with_cohort(recipe: Recipe, cohort: int) -> Recipe:
    """Return a copy of the recipe with `cohort` replies per round."""
    whole = parse_toml(recipe.to_toml())
    whole["program"]["cohort"] = cohort
    return recipes.resolve(whole, recipe.name, recipe.folder)


def compute_training_id(name: str, digest: str, workers: int) -> str:
    """Return the id by which clients identify a training run; it is stable across server restarts.

    Args:
        digest: SHA-256 of the recipe's file.
        workers: number of workers in the resolved recipe.
    """
    return hashlib.sha256(f"{name}\n{digest}\n{workers}".encode()).hexdigest()[:16]

"""The keys with which clients and their auditors authenticate each other; they are exchanged without the server."""

from __future__ import annotations

import hashlib
import json
from dataclasses import replace
from pathlib import Path

from quorate.core.errors import RecipeError
from quorate.core.keys import Unsealer
from quorate.core.settings import AuditorSettings
from quorate.federated.auditing.audits import assign_auditors
from quorate.federated.client import Client
from quorate.privacy.secure_aggregation.common.vaults import load_private_key
from quorate.runs.federation.common_task import agreed_task_settings
from quorate.runs.recipe.recipe import Recipe


def has_auditors(recipe: Recipe) -> bool:
    """Return whether auditors, rather than the server, recompute the replies of the recipe's clients."""
    return bool(recipe.privacy.secure_aggregation and recipe.program.keywords.get("audits"))


def list_auditors(recipe: Recipe) -> list[AuditorSettings]:
    """Return the auditor of each client of a recipe that `has_auditors`.

    Raises:
        RecipeError: if the recipe lists no auditors.
    """
    if not recipe.privacy.auditors:
        raise RecipeError(
            "with secure aggregation, `audits` need auditors that have a copy of the clients' data, and the recipe"
            " names none",
            'auditors = [{name = "NAME", key = "KEY"}] in [privacy];'
            " `quorate federation key BUNDLE --auditor` prints KEY",
        )
    return assign_auditors(recipe.privacy.auditors, recipe.workers)


def address_openings(clients: Client, recipe: Recipe, number: int) -> Client:
    """Return the client function, set up to encrypt its audit openings to the auditor named in its own recipe.

    Args:
        recipe: The recipe, including the task settings that the server has agreed with the clients.
        number: The client's number.
    """
    if clients.openings is None:
        return clients
    auditors = list_auditors(recipe)
    if number >= len(auditors):
        raise RecipeError(f"the recipe has clients 0 to {len(auditors) - 1}, and this one has number {number}")
    task = hashlib.sha256(json.dumps(agreed_task_settings(recipe), sort_keys=True).encode()).digest()
    return replace(clients, openings=replace(clients.openings, auditor=bytes.fromhex(auditors[number].key), task=task))


def load_auditor_key(home: Path) -> Unsealer:
    """Return the private key in an auditor's folder; it is created if it is missing.

    Raises:
        DataError: if the file is damaged, or others can read it.
    """
    return Unsealer(load_private_key(home / "auditor.key"))

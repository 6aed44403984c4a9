"""[privacy]: what protects the updates of a federation's clients."""

from __future__ import annotations

from collections.abc import Mapping
from importlib.util import find_spec
from pathlib import Path

from quorate.core import registry
from quorate.core.errors import RecipeError
from quorate.core.extras import install_command
from quorate.core.settings import PrivacySettings
from quorate.exchange.exchange import PrivacyLink
from quorate.privacy import Privacy


def privacy(folder: Path, settings: PrivacySettings) -> PrivacyLink:
    """Build the `Privacy` that protects updates, with its secure aggregation protocol if there is one.

    Args:
        folder: the folder in which files that the recipe names are looked up.
    """
    table = settings.secure_aggregation
    if table is False:
        return Privacy(settings)
    if not isinstance(table, Mapping):
        table = {"name": "key_holders" if table is True else table}
    if table.get("name") == "homomorphic" and find_spec("cryptography") is None:  # another extra would lack SEAL
        raise RecipeError("homomorphic encryption needs the packages of the extra `he`", install_command("he"))
    return Privacy(settings, registry.build("secure_aggregation", table, folder=folder))

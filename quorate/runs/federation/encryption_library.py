"""The library of homomorphic encryption that a run uses; simulations import this without gRPC.

It is chosen when a run begins, and the run keeps it. If the recipe names none, that is SEAL; but it is OpenFHE for
releases up to 0.3, and on a server that has no other.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from quorate.core.extras import install_command
from quorate.core.registry import component_name
from quorate.core.warning_kinds import Expense, WarningText
from quorate.federated.private_updates import find_privacy
from quorate.runs.recipe.recipe import Recipe

if TYPE_CHECKING:
    from quorate.privacy.secure_aggregation.homomorphic import Homomorphic


def require_library(recipe: Recipe) -> None:
    """Refuse a recipe whose library of homomorphic encryption is not installed.

    Raises:
        RunError: with the command that installs it.
    """
    if (protocol := find_protocol(recipe)) is not None:
        protocol.require_installed()


def identify_library(recipe: Recipe) -> dict[str, str]:
    """Return the entry of `run.json` that names the library; {} without homomorphic encryption."""
    protocol = find_protocol(recipe)
    return {} if protocol is None else {"encryption_library": "openfhe" if protocol.uses_openfhe else "seal"}


def describe_fallback(recipe: Recipe) -> list[WarningText]:
    """Return a warning if OpenFHE is used only because SEAL is not installed."""
    protocol = find_protocol(recipe)
    if protocol is None or not protocol.falls_back:
        return []
    return [
        Expense(
            "homomorphic encryption uses OpenFHE, because SEAL (the package tenseal) is not installed. The model is"
            " the same, but one client that colludes with a malicious server can reveal updates. To keep OpenFHE, add"
            f' library = "openfhe" to `secure_aggregation` in [privacy]. For SEAL, type: {install_command("he")}'
        )
    ]


def find_protocol(recipe: Recipe) -> Homomorphic | None:
    """Return a recipe's protocol of secure aggregation if it is `homomorphic`."""
    privacy = find_privacy(recipe.exchange)
    protocol = None if privacy is None else privacy.protocol
    return cast("Homomorphic", protocol) if component_name(protocol) == "homomorphic" else None

"""How the server and the clients of a federation with homomorphic encryption come to use the same library.

The server decides when a run begins, and the run keeps its library. If the recipe names none, that is SEAL; but it is
OpenFHE for releases up to 0.3, and on a server that has no other. A client whose recipe names no library follows such
a server, and logs that. A server that uses SEAL refuses clients that don't report that they have it.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import cache
from typing import TYPE_CHECKING, cast

from quorate.core.extras import install_command
from quorate.core.log import Problem
from quorate.core.registry import name_of
from quorate.engines.grpc.client_runtime import ClientRuntime
from quorate.engines.grpc.protocol import HAS_SEAL
from quorate.federated.client import Client
from quorate.federated.private_updates import privacy_of
from quorate.runs.federation.handshake import request_limits
from quorate.runs.recipe.recipe import Recipe

if TYPE_CHECKING:
    from quorate.privacy.secure_aggregation.homomorphic import Homomorphic

_FOLLOWING = (
    "the server encrypts with OpenFHE, and so does this client: one client that helps a lying server can then reveal"
    ' updates; library = "seal" in all recipes prevents this'
)


def require_library(recipe: Recipe) -> None:
    """Refuse a recipe whose library of homomorphic encryption is not installed.

    Raises:
        RunError: with the command that installs it.
    """
    if (protocol := _find_protocol(recipe)) is not None:
        protocol.require_installed()


def identify_library(recipe: Recipe) -> dict[str, str]:
    """Return the entry of `run.json` that names the library; {} without homomorphic encryption."""
    protocol = _find_protocol(recipe)
    return {} if protocol is None else {"encryption_library": "openfhe" if protocol.uses_openfhe else "seal"}


def describe_fallback(recipe: Recipe) -> list[str]:
    """Return a warning if OpenFHE is used only because SEAL is not installed."""
    protocol = _find_protocol(recipe)
    if protocol is None or not protocol.falls_back:
        return []
    return [
        Problem(
            "homomorphic encryption uses OpenFHE, because SEAL (the package tenseal) is not installed. The model is the"
            " same, but one client that helps a lying server can reveal updates. To keep OpenFHE, add"
            f' library = "openfhe" to `secure_aggregation` in [privacy]. For SEAL, type: {install_command("he")}'
        )
    ]


def describe_library(recipe: Recipe) -> dict[str, float]:
    """Return the facts that a server demands of its clients; {} unless it uses SEAL."""
    protocol = _find_protocol(recipe)
    return {} if protocol is None or protocol.uses_openfhe else {HAS_SEAL: 1.0}


def add_library(runtime: ClientRuntime, recipe: Recipe, clients: Client, log: Callable[[str], None]) -> ClientRuntime:
    """Return a client that reports whether it has SEAL, and accepts requests of OpenFHE if its recipe allows that.

    Raises:
        RunError: if no library is installed that the recipe allows.
    """
    protocol, privacy = _find_protocol(recipe), privacy_of(clients.uplink)
    if protocol is None or privacy is None:
        return runtime
    protocol.require_installed()
    for warning in describe_fallback(recipe):
        log(warning)
    runtime = replace(runtime, facts={**runtime.facts, **describe_library(recipe)})
    if protocol.uses_openfhe or not protocol.follows_server:
        return runtime
    openfhe = replace(protocol, library="openfhe")
    earlier = replace(clients, uplink=replace(clients.uplink, privacy=replace(privacy, protocol=openfhe)))
    return replace(
        runtime, other_limits=request_limits(earlier), on_other_limits=cache(lambda: log(Problem(_FOLLOWING)))
    )


def _find_protocol(recipe: Recipe) -> Homomorphic | None:
    privacy = privacy_of(recipe.exchange)
    protocol = None if privacy is None else privacy.protocol
    return cast("Homomorphic", protocol) if name_of(protocol) == "homomorphic" else None
